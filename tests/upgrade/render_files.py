"""Print what the yrnode of this Python makes of stored revisions. Argument: a JSON file with a list of them.

It uses only functions that the last release has too.
"""

import json
import sys
from pathlib import Path

from yrnode.model.errors import UsageError
from yrnode.model.revision import Revision
from yrnode.node.revisions.rendering import Renderer
from yrnode.programs.specs import Host, build_specs

ENV = {"PATH": "/nonexistent", "HOME": "/home/someone"}


def render_revision(directory, revision):
    try:
        cluster = Renderer(str(directory / "cluster.yaml"), "", directory, ENV).parse_placed(revision, "file")
        hosts = [Host(cluster, node, ENV, ENV, cluster.nodes[node].nic or "eth0") for node in cluster.nodes]
        commands = {f"{s.name} on {host.node}": describe_command(s) for host in hosts for s in build_specs(host)}
    except UsageError as e:
        return {"error": e.lines}
    values = cluster.model_dump(mode="json")
    return {"id": revision.id, "values": values, "commands": commands}


def describe_command(spec):
    return {"argv": spec.argv, "env": dict(spec.env)}


if __name__ == "__main__":
    file = Path(sys.argv[1])
    revisions = [Revision(1, **stored, guards_entry=True) for stored in json.loads(file.read_text())]
    print(json.dumps([render_revision(file.parent, revision) for revision in revisions]))
