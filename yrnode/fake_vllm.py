"""`python -m yrnode.fake_vllm serve MODEL ...`, which cluster files name. The code is in `extras/fake_vllm/`."""

import sys

from yrnode.extras.fake_vllm.leader import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
