"""Print what the yrnode of this Python makes of cluster files. Argument: a JSON file with a list of revisions.

Each has a `text`, or is the `stored` of an earlier release's result. It uses only functions that 750b868 has too.
"""

import json
import sys
from pathlib import Path

from yrnode import __version__
from yrnode.config.load import parse_cluster_file
from yrnode.model.errors import UsageError
from yrnode.model.revision import Revision
from yrnode.node.revisions.rendering import LoadedRevision, render_layouts

try:
    # The module of Host differs between the releases.
    from yrnode.programs.specs import Host, build_specs
except ModuleNotFoundError:  # 750b868
    from yrnode.components.host import Host
    from yrnode.components.specs import build_specs

ENV = {"PATH": "/nonexistent", "HOME": "/home/someone"}


def render_file(base, text, version=__version__, **stored):
    try:
        options = {**stored, "is_stored": True} if stored else {}
        file = parse_cluster_file(text.encode(), "cluster.yaml", base, **options)
        cluster = file.cluster
        hosts = [Host(cluster, node, ENV, ENV, cluster.nodes[node].nic or "eth0") for node in cluster.nodes]
        specs = {f"{spec.name} on {host.node}": spec for host in hosts for spec in build_specs(host)}
    except UsageError as e:
        return {"error": e.lines}
    origin = {"version": version, "reading": getattr(file, "reading", version)}
    loaded = LoadedRevision(Revision(1, text, **(origin if hasattr(file, "reading") else {})), cluster)
    earlier = {name: s.select_command(version) if hasattr(file, "reading") else s for name, s in specs.items()}
    return {
        "stored": {"text": text, **origin},
        "values": cluster.model_dump(mode="json"),
        "commands": {name: describe_command(spec) for name, spec in specs.items()},
        "earlier_commands": {name: describe_command(command) for name, command in earlier.items()},
        "digests": render_layouts(loaded, loaded).digests,
    }


def describe_command(spec):
    env = dict(spec.env)
    # Before 0.7.0, the spec named the middleware's package. Now each start adds it.
    paths = [path for path in env.pop("PYTHONPATH", "").split(":") if path != str(spec.working_dir / "python")]
    return {"argv": spec.argv, "env": env | ({"PYTHONPATH": ":".join(paths)} if any(paths) else {})}


if __name__ == "__main__":
    file = Path(sys.argv[1])
    print(json.dumps([render_file(file.parent, **revision) for revision in json.loads(file.read_text())]))
