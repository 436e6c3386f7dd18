"""`python -m yrnode.fake_vllm serve MODEL ...`, which cluster files name."""

import sys

from yrnode.fake_vllm.leader import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
