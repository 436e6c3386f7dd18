"""The commands and routes that are timed. None of them changes what runs."""

from __future__ import annotations

from typing import Any

from bench.commands.inputs import NODE, RANK, REQUEST_ID
from tests.support.features import FEATURE_ROUTES
from yrnode.api.control import CONTROL_ROUTES
from yrnode.api.routes import READ_ROUTES

ASKS_DAEMON_S = 0.3
READS_FILE_S = 1.0
"""The targets, in seconds of CPU time."""

_ASK_DAEMON = (
    *("--help", "status", f"status {RANK}", "incidents", "availability", "starts", "events", "probe ready"),
    *("config history", "config diff", "keys list", "notify", "rollout --dry-run", "recover-etcd --dry-run"),
    *(f"{verb} g0 --dry-run" for verb in ("start", "stop", "restart", "pause", "resume")),
    *("drain --dry-run", "fence n1 --confirm-off --dry-run", "replace n1 --dry-run", f"drill kill {RANK} --dry-run"),
)
_READ_FILE = (
    *(f"logs {RANK}", "requests", "requests --since 25h", f"requests {REQUEST_ID}", "requests --open", "cache"),
    *("render", "render --all", "check --quick", "apply --dry-run", "clean --dry-run", "etcdctl version", "collect"),
    *("files .", "import SCRIPTS"),
)
_WAIT_FOR_OTHERS = ("run", "demo", "init", "deploy", "certs", "kv-check", "verify", "backup", "restore")
"""Their time is that of hosts, disks, workers or engines. So only their start is timed, with `--help`."""

COMMANDS = {
    **dict.fromkeys(_ASK_DAEMON, ASKS_DAEMON_S),
    **dict.fromkeys(_READ_FILE, READS_FILE_S),
    **{f"{name} --help": READS_FILE_S for name in _WAIT_FOR_OTHERS},
}
"""The target of each command line."""

_GROUP = {"target": "g0", "dry_run": True}
_BODIES: dict[str, dict[str, Any]] = {
    "fence": {"target": "n1", "dry_run": True},
    "drain": {"target": NODE, "dry_run": True},
    "apply": {"number": 1, "dry_run": True},
    "traffic-check": {"groups": {}},
    "rollback": {"target": "unknown", "revision": "", "failure": ""},
    "replace": {"old": "n1", "dry_run": True},
    "add-key": {"name": "bench"},
    "revoke-key": {"name": "unknown"},
    "recover-etcd": {"dry_run": True},
    **{name: {} for name in ("revisions", "config", "list-keys", "notify")},
    **{f"drill-{name}": {"target": RANK, "dry_run": True} for name in ("kill", "freeze", "hang", "spin")},
    **{f"drill-etcd-{name}": {"target": "etcd", "dry_run": True} for name in ("down", "empty")},
}
_QUERIES = {"GET /logs": f"?name={RANK}"}

ROUTES = {
    name + _QUERIES.get(name, ""): _BODIES.get(name.rpartition("/")[2], _GROUP) if name.startswith("POST") else None
    for name in READ_ROUTES | CONTROL_ROUTES | FEATURE_ROUTES
}
"""The body of each request, or None."""
