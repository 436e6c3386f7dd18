"""yrnode's keys in etcd."""

from __future__ import annotations


def check_name(text: str) -> str:
    if not text or "/" in text:
        raise ValueError(f"{text!r} cannot be part of a key: it must be non-empty and without '/'")
    return text


class ClusterKeys:
    """Keys of one yrnode cluster, under `/yrnode/<cluster>/`. Attributes that end with a slash are prefixes."""

    def __init__(self, cluster: str) -> None:
        self.root = f"/yrnode/{check_name(cluster)}/"
        self.etcd_data_id = self.root + "data-id"
        """A UUID that is written once. If it is missing or another one, etcd has lost its data."""
        self.current_revision = self.root + "config"
        self.revisions = f"/yrnode/_config/{cluster}/"
        """The texts are not below `root`, because every node holds that in memory."""
        self.availability = self.revisions + "availability"
        """Beside the revisions: no node watches that prefix, and the role of yrnode may already write to it."""
        self.usage = self.revisions + "usage/"
        """The changes of the stored usage, on their way to other nodes."""
        self.replacements = self.root + "replacements"
        self.cache_keys = self.root + "cache-keys"
        self.acceptances = f"/yrnode/_accepted/{cluster}/"
        self.nodes = self.root + "nodes/"
        self.groups = self.root + "groups/"
        self.operator_requests = self.root + "requests/"
        self.fences = self.root + "fences/"
        self.named_keys = self.root + "named-keys/"
        """The rest of each key is the hash of an API key."""

    def check_key(self, node: str) -> str:
        """Return the key that a node's health checks write and read."""
        return f"{self.root}probe/{check_name(node)}"

    def node(self, node: str) -> str:
        return self.nodes + check_name(node)

    def record(self, group: str) -> str:
        return f"{self.groups}{check_name(group)}/record"

    def phase_reports(self, group: str) -> str:
        return f"{self.groups}{check_name(group)}/phases/"

    def phase_report(self, group: str, node: str) -> str:
        return self.phase_reports(group) + check_name(node)

    def operator_request(self, target: str) -> str:
        """Return the key of the request for a node, a group or a component.

        `target` may have slashes, as in `rank/prefill/0`.
        """
        if not target:
            raise ValueError("a request needs a target")
        return self.operator_requests + target

    def fence(self, node: str) -> str:
        return self.fences + check_name(node)

    def shutdown(self, node: str) -> str:
        return f"{self.root}shutdowns/{check_name(node)}"

    def parse_key(self, key: str) -> tuple[str, ...]:
        """Split a key into its parts, such as ("groups", "prefill", "phases", "n1") or ("requests",
        "rank/prefill/0").

        Return an empty tuple for a key of another cluster.
        """
        if not key.startswith(self.root):
            return ()
        kind, _, rest = key[len(self.root) :].partition("/")
        if kind == "groups":
            return (kind, *rest.split("/"))
        return (kind, rest) if rest else (kind,)


def get_range_end(prefix: bytes) -> bytes:
    """Return the first key after all keys with this prefix. b"\\0" means the end of all keys."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes((stem[-1] + 1,)) if stem else b"\0"
