"""The releases of vllm-ascend that the tests use, oldest first."""

import os

RELEASES = os.environ.get("YRNODE_ASCEND_RELEASES", "0.18.0 0.23.0.post1 0.26.0rc1 0.30.0rc2 0.35.0rc1").split()
NEWEST = RELEASES[-1]
# Earlier releases have no store for the datasystem.
WITH_STORE = ("0.23.0.post1", *(release for release in RELEASES if release > "0.24"))


def find_release(test_id):
    """Return the release that a test of the Ascend lab uses."""
    return next((release for release in RELEASES if release in test_id), NEWEST)
