"""The tables of deprecated names. Unless noted otherwise, a table maps an old name to today's."""

COMMANDS = {"reload": "apply --dry-run"}
OPTIONS = {
    "--why": ("--reason", ("start", "stop", "restart", "pause", "resume", "drain", "fence", "drill")),
    "--limit": ("--timeout", ("drill",)),
    "--since": ("--after", ("events",)),
}
"""The old options, each with its new name and its commands. `--since` is deprecated only with a number."""
DRILLS = {"store-down": "etcd-down", "store-empty": "etcd-empty"}
REQUEST_KEYS = {"why": "reason"}
"""The old keys in the body of `POST /control/REQUEST`."""

FILE_KEYS = {("router", "group"): "groups", ("checks", "worker.key"): "worker.registration"}
IGNORED_FILE_KEYS = {("datasystem", "args", "unix_domain_socket_dir"): "run_dir"}
"""The keys that are ignored, each with the key that its value follows from."""

COMPONENT_VARIABLES = {
    "YRNODE_HOME": "YRNODE_STATE_DIR",
    "YRNODE_GENERATION": "YRNODE_TOKEN",
    "YRNODE_LIFE": "YRNODE_TOKEN",
}
"""The last two are the first and the second number of the token."""
DAEMON_VARIABLES = {"YRNODE_INIT": "YRNODE_INIT_PID"}
JOURNAL_FIELDS = {"YRNODE_WHAT": "YRNODE_TYPE"}

FAKE_VLLM_MODULE = "yrnode.demo.engine"
FAKE_VLLM_OPTION_PREFIX = "--standin"
FAKE_VLLM_STUCK_MARK = "[standin:stuck]"
FAKE_VLLM = {
    FAKE_VLLM_MODULE: "yrnode.fake_vllm",
    FAKE_VLLM_OPTION_PREFIX: "--fake",
    FAKE_VLLM_STUCK_MARK: "[fake:stuck]",
}

CHECKS = {"key": "registration"}
"""The old names of the worker's checks."""
_CHECK = {
    "verdict": "status",
    "evidence": "detail",
    "took_s": "duration_s",
    "failures": "consecutive_failures",
    "episodes": "failure_periods",
    "runs": "run_count",
    "unknowns": "unknown_count",
}
_PROGRESS = {"what": "operation", "usual_s": "typical_s", "late": "is_slow", "doing": "activity"}
_IMPACT = {
    "verb": "request",
    "coupled": "coupled_groups",
    "quiet": "applies_without_components",
    "usual_s": "typical_s",
    "waiting": "unhealthy_components",
    "done": "accepted",
    "not_kept": "save_error",
    "absent": "unconfirmed_nodes",
    "seen_at": "detected_by",
}
JSON_KEYS: dict[str, dict[str, dict[str, str]]] = {
    "status": {
        "": {"closing": "shutting_down", "store": "etcd", "intents": "operator_requests"},
        "store": {
            "refuses_writes": "write_rejection",
            "frozen": "postponed",
            "frozen_why": "postponed_reason",
            "frozen_since": "postponed_since",
        },
        "store.refuses_writes": {"evidence": "detail", "cure": "advice"},
        "intents.*": {"run": "should_run", "by": "requested_by", "why": "reason", "at": "requested_at"},
        "components.*": {
            "plane": "tier",
            "wanted": "should_run",
            "ready_seconds": "start_duration_s",
            "usual_start_s": "typical_start_s",
        },
        "components.*.checks.*": _CHECK,
        "components.worker.checks": CHECKS,
        "components.*.progress": _PROGRESS,
        "components.*.last_failure": {"cause": "message", "evidence": "detail"},
        "groups.*": {
            "stage": "state",
            "wanted": "should_run",
            "fails": "failures",
            "usual_start_s": "typical_start_s",
        },
        "groups.*.progress": _PROGRESS,
        "node_checks.*": _CHECK,
        "peers.*": {"differs": "differences"},
        "router": {"members": "backends", "others": "unknown_backends"},
        "router.members": {"wanted": "desired", "why": "reason"},
        "drain": {
            "left_s": "remaining_s",
            "out_of_router": "deregistered",
            "unfinished": "unfinished_requests",
            "evidence": "detail",
        },
    },
    "events": {"": {"what": "type", "text": "message", "evidence": "detail"}},
    "cache": {"ranks.*": {"meaning": "use", "covers_s": "sampled_s"}},
    "control": {"": _IMPACT},
    "drain": {"": {"why": "reason"}},
    "drill": {"": {"why": "reason"}},
    "check": {"checks": {"verdict": "severity", "found": "message", "cure": "advice"}},
    "render": {"components": {"plane": "tier"}},
    "clean": {"items": {"what": "description", "verdict": "status"}},
    "collect": {"files": {"missing": "error"}},
    "kv-check": {"sizes": {"missed": "misses", "differ": "mismatches", "failed": "errors"}},
    "import": {"": {"open": "unresolved"}, **{kind: {"why": "reason"} for kind in ("dropped", "not_read", "open")}},
    "demo": {
        "": {"ready_seconds": "start_duration_s"},
        "components.*": {"plane": "tier", "ready_seconds": "start_duration_s"},
    },
}
"""By document, which is named like its route or command, and by the path of an object. A path to a list means each
of its items, and `*` every key. The rows apply in order."""
OLD_OBJECTS = frozenset({"store", "intents", "members", "open"})
"""Old keys whose objects have only the old keys."""

METRICS = {
    "yrnode_component_up": "yrnode_component_ready",
    "yrnode_component_wanted": "yrnode_component_should_run",
    "yrnode_check_verdict": "yrnode_check_status",
    "yrnode_node_check_verdict": "yrnode_node_check_status",
    "yrnode_group_stage": "yrnode_group_state",
    "yrnode_group_waits_for": "yrnode_group_waiting_for_peer",
    "yrnode_peer_differs": "yrnode_peer_differences",
    "yrnode_store_available": "yrnode_etcd_available",
    "yrnode_store_refuses_writes": "yrnode_etcd_rejects_writes",
    "yrnode_cache_meaning": "yrnode_cache_use",
    "yrnode_residue_removed": "yrnode_leftovers_removed",
    "yrnode_loop_duration_seconds": "yrnode_reconcile_duration_seconds",
}
LABELS = {
    "": {"plane": "tier"},
    "yrnode_cache_tokens": {"what": "result"},
    "yrnode_group_stage": {"stage": "state"},
    "yrnode_cache_meaning": {"meaning": "use"},
    "yrnode_check_verdict": {"check": "check"},
}
"""By metric. The first row is for all, because PromQL matches two series only if they have the same labels."""

EVENT_TYPES = {
    "cleaning": "clean",
    "starting": "start",
    "recovered": "recover",
    "stopping": "stop",
    "stopped": "rest",
    "backing-off": "wait",
    "failed": "give-up",
    "starting-slowly": "late",
    "group-restarting": "bump",
    "group-starting": "go",
    "group-failed": "fail",
    "group-record-restored": "put-back",
    "group-failures-reset": "forgive",
    "request-accepted": "heed",
    "request-rejected": "refused",
    "fence-removed": "unfence",
    "state-file-problem": "record",
    "action-failed": "held-up",
    "reconcile-failed": "round-failed",
    "shutting-down": "closing",
    "clock-changed": "clock",
    "protocol-mismatch": "protocol",
    "protocol-mismatch-resolved": "protocol",
    "events-skipped": "lost",
    "etcd-available": "available",
    "etcd-unavailable": "unavailable",
    "etcd-data-lost": "replaced",
    "etcd-writes-rejected": "refuses-writes",
    "etcd-writes-accepted": "takes-writes",
    "node-ready": "ready",
    "node-not-ready": "not-ready",
    "backend-added": "member-in",
    "backend-removed": "member-out",
    "rank-deregistered": "left-router",
    "deregistration-failed": "left-router",
    "etcd-cluster-created": "member-new",
    "etcd-member-starting": "member-start",
    "etcd-member-joining": "member-join",
    "etcd-data-set-aside": "member-aside",
    "etcd-member-removed": "member-remove",
    "etcd-member-added": "member-add",
    "etcd-member-waiting": "member-wait",
}
VALUES = {
    ("what", "type"): EVENT_TYPES,
    ("plane", "tier"): {"etcd": "store"},
    ("stage", "state"): {"stopping": "stop", "running": "go"},
    ("wanted", "desired"): {"present": "in", "absent": "out", "unchanged": "unknown"},
    ("meaning", "use"): {
        "worker-not-ready": "worker-away",
        "connector-inactive": "connector-off",
        "local-only": "local",
    },
    ("check", "check"): {new: old for old, new in CHECKS.items()},
}
"""An old key or label has its old values. By old and new name: today's value, and the old one."""
