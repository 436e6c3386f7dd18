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
NEW_KEYS = {"share_prefix_cache"}
"""The last release does not have these."""


def render_revision(directory, revision):
    try:
        cluster = Renderer(str(directory / "cluster.yaml"), "", directory, ENV).parse_placed(revision, "file")
        hosts = [Host(cluster, node, ENV, ENV, cluster.nodes[node].nic or "eth0") for node in cluster.nodes]
        commands = {f"{s.name} on {host.node}": describe_command(s) for host in hosts for s in build_specs(host)}
    except UsageError as e:
        return {"error": e.lines}
    values = cluster.model_dump(mode="json", exclude=NEW_KEYS)
    return {"id": revision.id, "values": values, "commands": commands}


def describe_command(spec):
    env = dict(spec.env)
    # Delete in 0.8.0: the specs of 0.6.0 name the middleware's package, which each start adds now.
    paths = [path for path in env.pop("PYTHONPATH", "").split(":") if path != str(spec.working_dir / "python")]
    return {"argv": spec.argv, "env": env | ({"PYTHONPATH": ":".join(paths)} if any(paths) else {})}


if __name__ == "__main__":
    file = Path(sys.argv[1])
    revisions = [Revision(1, **stored, guards_entry=True) for stored in json.loads(file.read_text())]
    print(json.dumps([render_revision(file.parent, revision) for revision in revisions]))
