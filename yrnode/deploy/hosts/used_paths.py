"""`python -m yrnode.deploy.hosts.used_paths`: print this node's name and the paths of its revision, as JSON.

The Python of a container's host cannot parse a cluster file.
"""

import json

from yrnode.config.paths import DEFAULT_FILE
from yrnode.deploy.hosts.node_paths import list_node_paths
from yrnode.deploy.on_host.inspection import parse_for_host
from yrnode.node.revisions.startup import find_local_config

if __name__ == "__main__":
    local = find_local_config(DEFAULT_FILE, None)
    paths = list_node_paths(parse_for_host(local.current.text, is_stored=True), local.renderer.node)
    used = [DEFAULT_FILE, *paths.needed, *paths.optional, *paths.mentioned]
    print(json.dumps([local.renderer.node, used]))
