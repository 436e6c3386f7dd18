"""Variants of the shipped cluster files."""

import re

from yrnode.config.load import parse_cluster_file


def load_with_proxy(file):
    """Load an example of prefill and decode with the router of its comment."""
    text = re.sub(r"(?m)^router: .*\n", "", file.read_text()).replace("# router: ", "router: ")
    return parse_cluster_file(text.encode(), file.name, file.parent).cluster
