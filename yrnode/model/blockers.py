"""The checks of the host that can block, each with what it observes. The manual's table is written from this.

A check blocks only for what it has observed, or to protect data or security. A rule from a document gives a warning.
Stored cluster files have these names under `warn_only`, so none may be removed.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

PLUGINS_BLOCKER = "plug-ins"
REDUCIBLE = {
    "programs": "a program or the router's script is missing, or the script is a different kind of proxy",
    "directories": "a directory cannot be written, its disk is full, or its path is too long for a socket",
    "ports": "a port cannot be bound, usually because another process uses it",
    "this host": "the host is meant to be a node, but does not have the address of exactly one node",
    "address": "another machine responds at this node's address, or this machine has another node's address",
    "network interface": "a configured interface or address is missing, or the address is on a different interface",
    "listen address": "a rank would listen where its clients cannot reach it, or its socket cannot be created",
    "connections": "over ssh: a host's packets do not arrive at a port that it needs on another host",
    "other nodes": "over ssh: the hosts differ in versions or in a model's files",
    **dict.fromkeys(
        ("etcd.user", "router.user", "relay.user", "groups.GROUP.user", "services.SERVICE.user"),
        "a process of that user cannot read a file that its component needs",
    ),
    "users": "the file system of `run_dir` has no ACLs, through which ranks of another user reach the worker",
    "models": "a model's path does not exist, or cannot be read",
    "model of GROUP": "`config.json`, the weights or a file of their index is missing or unreadable",
    "config file of vLLM": "the file of `--config` does not exist",
    "NPUs": "both `npu-smi` and `/dev` show fewer devices than the node needs",
    "devices of a rank": "a rank's flags do not match the NPUs that the file assigns to it",
    "hash seed": "ranks that share cached blocks differ in `PYTHONHASHSEED`; for a store in `args`, it only warns. "
    "Or `bin.vllm` overrides a seed that yrnode has chosen",
    "vLLM for GROUP": "the installed vLLM rejects the group's flags, configuration or connectors",
    "vllm-ascend": "the installed source has no yuanrong backend, or one that rejects its caller's arguments",
    "known faults": "the installed vllm-ascend is [wrong or crashes](#known-faults) with a group's connector",
    "open models": "a group has no API key although another one has, and its `unset` does not name `VLLM_API_KEY`",
    "handoff": "with `kind: relay` for prefill and decode, the installed vLLM is missing a name that the relay uses",
    PLUGINS_BLOCKER: "a rank of a new revision has started, but a wrapper of `vllm` has dropped yrnode's plug-ins",
    "Rust frontend": "the file turns it on for prefill or decode behind a relay, which need the middleware",
    "yr.datasystem": "the ranks' Python fails to import the SDK, or has one that cannot connect to the node's worker",
    "vllm-ascend with datasystem": "the installed SDK rejects the call that creates the backend's client, or is "
    "missing a method or keyword that the backend uses",
    "datasystem client": "the installed SDK rejects a call of the worker's health checks",
    "datasystem flags": "the installed worker or coordinator does not run, lacks a flag or rejects a value, or "
    "`datasystem.args` has a flag that yrnode sets",
    "coordinator": "since datasystem 0.10, something else in the cluster file has its port or its name",
    "worker's login": "before datasystem 0.10, the worker would have no certificate that etcd accepts",
    "page size": "the worker reports that its allocator does not support the host's page size",
    **dict.fromkeys(("memory", "huge pages"), "the kernel reports less total memory than `datasystem.shared_memory`"),
    "liveness file": "a `liveness_check_path` of your own cannot be written, or is where dscli rejects it",
    "router's imports": "the router's Python fails to import what its script needs",
    "keepalived": "its `--config-test` reports an unknown keyword, or its files cannot express a name",
}
"""`warn_only` can name these. GROUP and SERVICE stand for a name of the cluster file."""
PROTECTIVE = {
    "etcd data": "the data belong to another node or cluster, are in use, or cannot be written",
    "etcd version": "one of several members would run 3.5.0 to 3.5.2, which can lose data",
    **dict.fromkeys(
        ("etcd upgrade", "etcd downgrade"), "etcd does not support the step to the version of `bin.etcd`"
    ),
    "certificates": "a certificate is unusable, has expired, is not valid yet, or belongs to another node or CA",
    "rank keys": "an API key that was meant to be set is empty, is lost, or does not reach the ranks",
    "accounts": "a component's user does not exist, or yrnode cannot start processes as that user",
    "port filter": "a node that has never had it cannot install it, and the file lacks `network.filter: false`",
    "writable programs": "every user can change a program that root runs",
}
"""The checks that protect data or security, and so always block."""
FROM_DOCUMENTS = ("CANN", "driver", "CANN's variables", "NPU addresses", "NPU links", "transformers")
"""The checks that only warn. `warn_only` accepts them, without an effect."""


def list_reducible_names(groups: Collection[str], services: Collection[str]) -> list[str]:
    """List the names that `warn_only` accepts in a file with these groups and services."""
    names = list(FROM_DOCUMENTS)
    for name in REDUCIBLE:
        if "GROUP" in name:
            names += (name.replace("GROUP", group) for group in groups)
        elif "SERVICE" in name:
            names += (name.replace("SERVICE", service) for service in services)
        else:
            names.append(name)
    return names


def name_flag_check(group: str) -> str:
    return f"vLLM for {group}"


def describe_reduction(name: str, warn_only: Iterable[str] = ()) -> str:
    """Return the note of a blocker. `warn_only`: the names that the file has already."""
    return f"to make this a warning, set warn_only: [{', '.join((*warn_only, name))}] in the cluster file"
