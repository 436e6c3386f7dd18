"""The releases of vllm-ascend that the tests use, oldest first."""

import os

RELEASES = os.environ.get("YRNODE_ASCEND_RELEASES", "0.18.0 0.23.0.post1 0.26.0rc1 0.35.0rc1").split()
NEWEST = RELEASES[-1]
# Earlier releases have no store for the datasystem.
WITH_STORE = ("0.23.0.post1", "0.26.0rc1", "0.35.0rc1")
