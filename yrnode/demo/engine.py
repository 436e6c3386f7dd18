"""Deprecated: use `python -m yrnode.fake_vllm`."""

import sys

from yrnode.compat.deprecated.fake_engine import run_fake_vllm

if __name__ == "__main__":
    sys.exit(run_fake_vllm(sys.argv[1:]))
