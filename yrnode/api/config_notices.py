"""Turn `config` of the status into notices for the command line and the web page: what is open, and the next command.

There is none while everything runs the current revision, etcd and the ports are protected, and restarts are not
limited. `explain/incidents/chinese.py` has the Chinese texts.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from yrnode.config.bare_proxy import BARE_PROXY, BARE_PROXY_ADVICE
from yrnode.config.etcd_access import ACCEPTANCE, DANGER, SECURE_COMMAND
from yrnode.config.port_filter import FILTER_COMMAND, OPEN_PORTS
from yrnode.config.router import CLOSING, OPEN_ENTRY
from yrnode.model.change_text import describe_change
from yrnode.model.grouping import group_pairs
from yrnode.model.incident import RejectingSettings
from yrnode.model.layout import ROUTER
from yrnode.model.lifecycle import Tier
from yrnode.model.message import Message, join_messages
from yrnode.model.units import format_time_span
from yrnode.policy.revisions.report import REPLACED_MOUNTS
from yrnode.policy.spares.automatic import STOPPED_SPARE

if TYPE_CHECKING:
    from yrnode.interface.revisions import ConfigJson, NoticeJson, TargetJson
    from yrnode.interface.spares import SparesJson

MAX_NODES = 4
MAX_DETAILS = 5
MAX_DETAIL_LENGTH = 300

_PENDING = "{target} runs revision {running}; the rollout of revision {current} is pending"
_OPEN_ETCD = f"etcd needs no certificate, so {DANGER}"
_APPLY = "yrnode apply"
_ROLLOUT = "yrnode rollout {target}"
_REPLACE = "yrnode replace {nodes} {spare}"
NOTICES = {
    "not-replaced": ("{nodes} is not replaced by itself", _REPLACE),
    "replacement-due": (
        "{spare} replaces {nodes} automatically in {time}, unless it rejoins; or replace it now",
        _REPLACE,
    ),
    "rejected": ("revision {current} is rejected by {nodes}; correct that there, or apply a corrected file", _APPLY),
    "returned": (
        "{target} was rolled back to revision {running}, because revision {failed} failed; apply a corrected "
        "file, or try again",
        _APPLY,
        _ROLLOUT,
    ),
    "flags-rejected": (f"{_PENDING}, but vLLM on {{node}} rejects its flags; apply a corrected file", _APPLY),
    "held": (f"{_PENDING}, but the same change has failed on {{failed_on}}",),
    "withdrawn": ("{target} keeps revision {running}: its rollout was withdrawn", _ROLLOUT),
    "no-revision": ("this node has no revision yet, and starts nothing but etcd; wait, or apply a file", _APPLY),
    "requested": ("{target} still runs revision {running}; its rollout has begun and continues by itself",),
    "other-image": ("the image on {nodes} is not {image}; run yrnode deploy with your cluster file",),
    "pending": (_PENDING, _ROLLOUT),
    "fenced": ("{target} keeps revision {running} while {node} is fenced",),
    "etcd-members": ("the workers of {target} have an outdated list of etcd's members until a rollout", _ROLLOUT),
    "coordinators": (
        "{target} keeps its earlier coordinators until a rollout, which empties it",
        _ROLLOUT,
    ),
    "flags-checking": (f"{_PENDING}; vLLM on {{node}} is checking its flags", _ROLLOUT),
    "flags-accepted": (f"{_PENDING}; vLLM on {{node}} accepts its flags", _ROLLOUT),
    "flags-not-checked": (f"{_PENDING}; vLLM on {{node}} could not check its flags", _ROLLOUT),
    "stopped": ("{target} is stopped, and takes revision {current} when it is started", "yrnode start {target}"),
    "removed": ("revision {current} does not have {target}, which runs until it is stopped", "yrnode stop {target}"),
    "unapplied": ("the cluster file on {nodes} was edited, but not applied; compare it there", f"{_APPLY} --dry-run"),
    "spare-unavailable": ("spare {nodes} is not available",),
    "replaced": ("{spare} has replaced {nodes}; to keep it, write {spare} in place of {nodes} and run yrnode apply",),
    "unused": (
        "{nodes} can be switched off: not in revision {current}, and no longer used; run this only there",
        "systemctl disable --now yrnode",
    ),
    "bare-proxy": (f"{BARE_PROXY}; {BARE_PROXY_ADVICE}",),
    "replaced-mounts": (REPLACED_MOUNTS,),
    "changed-key": (
        "the API key of {groups} has changed in its source; the change is pending",
        f"{_APPLY} --rollout",
    ),
    "old-key": ("the previous API key still works until the rollout of {groups}",),
    "no-key": ("requests without an API key still pass until the rollout of {groups}",),
    "rejecting-settings": (
        "{target} rejects some requests that {other} accepts, because they differ in {settings}; "
        "the relay tries such requests on another replica",
    ),
    "only-exits": ("restarts.only_exits is on: only an exit or a lost machine causes a restart",),
    "lossy-etcd": (
        "etcd on {nodes} is {version}, which can lose committed data; "
        "install the latest 3.5, name it as bin.etcd, and roll it out",
        _APPLY,
        "yrnode rollout etcd",
    ),
    "open-etcd": (f"{_OPEN_ETCD}; enable certificates, or {ACCEPTANCE}", SECURE_COMMAND),
    "open-external-etcd": (f"{_OPEN_ETCD}; let it require one and name it in etcd.tls, or {ACCEPTANCE}",),
    "open-entry": (f"{OPEN_ENTRY}; {CLOSING}",),
    "open-ports": (f"{OPEN_PORTS}; close them with a rolling update, or set network.filter to false", FILTER_COMMAND),
}
"""The text and then the commands for each kind of notice, the most urgent kind first."""
_ONLY_ON_NODES = ("unapplied", "unused")
"""The notices whose commands do harm on any other node, or show another file."""


def list_config_notices(
    config: ConfigJson, node: str, apply_command: str, *, runs_rollout: bool = False
) -> list[NoticeJson]:
    """Return the notices about the configuration, in the order of their kinds.

    `node`: this one. `apply_command`: how a correction of the file begins here. `runs_rollout`: on any node.
    """
    is_rolling = runs_rollout or any(map(_is_rolling_out, config["targets"]))
    # Nodes of a target with the same text share a notice.
    found = (
        *_list_node_notices(config),
        _describe_images(config),
        *_list_spare_notices(config["spares"]),
        *(_describe_target(target, config, is_rolling=is_rolling) for target in config["targets"]),
    )
    notices = {notice["text"]: notice for notice in found if notice}
    for notice in notices.values():
        if notice["kind"] in _ONLY_ON_NODES and node not in notice["nodes"]:
            notice["remote_commands"] = dict.fromkeys(notice["nodes"][:MAX_NODES], notice["commands"])
            notice["commands"] = []
        commands = (c for c in notice["commands"] if not (config["blocker"] and c == _APPLY))
        notice["commands"] = [apply_command if command == _APPLY else command for command in commands]
    return sorted(notices.values(), key=lambda notice: list(NOTICES).index(notice["kind"]))


def describe_lossy_etcd(versions: Mapping[str, str], apply_command: str) -> NoticeJson:
    """Return the notice about versions of etcd that can lose data. `versions`: by node."""
    values = {"version": ", ".join(sorted(set(versions.values())))}
    notice = _create_notice("lossy-etcd", values, [], sorted(versions))
    notice["commands"] = [apply_command if command == _APPLY else command for command in notice["commands"]]
    return notice


def describe_bare_proxy() -> NoticeJson:
    return _create_notice("bare-proxy", {}, [])


def describe_outdated_keys(keys_by_group: Mapping[str, Sequence[str]]) -> list[NoticeJson]:
    by_kind = group_pairs(("old-key" if keys else "no-key", name) for name, keys in keys_by_group.items())
    return [_create_notice(kind, {"groups": _name_nodes(groups)}, []) for kind, groups in by_kind.items()]


def describe_changed_keys(groups: Sequence[str]) -> list[NoticeJson]:
    return [_create_notice("changed-key", {"groups": _name_nodes(groups)}, [])] if groups else []


def describe_replaced_mounts(nodes_by_paths: Mapping[str, Sequence[str]]) -> list[NoticeJson]:
    return [_create_notice("replaced-mounts", {"paths": paths}, [], nodes) for paths, nodes in nodes_by_paths.items()]


def describe_rejecting_settings(found: Iterable[RejectingSettings]) -> list[NoticeJson]:
    """Return one notice for each group and its settings.

    Several relays may have found the same, in comparison with different replicas.
    """
    distinct = {(each.group, each.names): each for each in found}
    values = ({"target": each.group, "other": each.other, "settings": each.names} for each in distinct.values())
    return [_create_notice("rejecting-settings", each, []) for each in values]


def describe_only_exits() -> NoticeJson:
    return _create_notice("only-exits", {}, [])


def describe_open_entry() -> NoticeJson:
    return _create_notice("open-entry", {}, [])


def describe_open_ports() -> NoticeJson:
    return _create_notice("open-ports", {}, [])


def describe_open_etcd(*, is_external: bool) -> NoticeJson:
    return _create_notice("open-external-etcd" if is_external else "open-etcd", {}, [])


def _list_node_notices(config: ConfigJson) -> Iterator[NoticeJson]:
    values = {"current": config["revision"]}
    if config["waiting_for"] and not config["blocker"]:
        yield _create_notice("no-revision", values, [Message("waits for {}", "正在等待：{}", config["waiting_for"])])
    if by_problem := group_pairs((problem, node) for node, problem in config["rejected"].items()):
        details = [Message("{}: {}", "{}：{}", _name_nodes(nodes), problem) for problem, nodes in by_problem.items()]
        yield _create_notice("rejected", values, details, list(config["rejected"]))
    for kind, nodes in (("unapplied", config["unapplied_files"]), ("unused", config["unused_nodes"])):
        if nodes:
            yield _create_notice(kind, values, [], nodes)


def _describe_images(config: ConfigJson) -> NoticeJson | None:
    """Return a notice about the nodes that run another image.

    If the file names no image, the nodes are compared with the most frequent one.
    """
    by_image = group_pairs((image, node) for node, image in config["images"].items())
    expected = config["image"] or max(by_image, key=lambda image: len(by_image[image]), default="")
    odd_nodes = [node for node, image in config["images"].items() if image != expected]
    details = [Message("{}: {}", "{}：{}", _name_nodes(nodes), image) for image, nodes in by_image.items()]
    return _create_notice("other-image", {"image": expected}, details, odd_nodes) if odd_nodes else None


def _list_spare_notices(spares: SparesJson) -> Iterator[NoticeJson]:
    for node, lost in spares["lost"].items():
        values = {"spare": lost["spare"], "time": format_time_span(max(1, lost["due_in_s"] or 0))}
        kind = "not-replaced" if lost["obstacle"] else "replacement-due"
        notice = _create_notice(kind, values, [lost["obstacle"]] if lost["obstacle"] else [], [node])
        yield notice if lost["can_replace"] else {**notice, "commands": []}
    for node, reason in spares["nodes"].items():
        if reason:
            notice = _create_notice("spare-unavailable", {}, [reason], [node])
            yield {**notice, "commands": [f"yrnode start {node}"] if reason == STOPPED_SPARE else []}
    for node, successor in spares["successors"].items():
        yield _create_notice("replaced", {"spare": successor}, [], [node])


def _is_rolling_out(target: TargetJson) -> bool:
    """Whether the target is draining for a rollout, or is starting with its new revision."""
    is_updated = target["progress"] == "starting" and target["good"] not in (None, target["revision"])
    return (is_updated or target["progress"] == "requested") and not target["fenced_nodes"]


def _describe_target(target: TargetJson, config: ConfigJson, *, is_rolling: bool) -> NoticeJson | None:
    values = {"target": target["name"], "running": target["revision"], "current": config["revision"]}
    is_stopped = target["progress"] == "stopped" and not target["node"] and target["name"] != ROUTER
    if not target["pending"]:
        return _create_notice("removed", values, []) if target["removed"] and not is_stopped else None
    kind = "pending"
    reason = ""
    flags = target["flags"]
    has_wrong_flags = flags and flags["result"] == "rejected"
    if target["progress"] == "requested":
        kind = "requested"
    elif returned := target["returned"]:
        kind = "returned"
        reason = returned["reason"]
        values["failed"] = returned["from"]
    elif target["failed_on"]:
        kind = "held"
        values["failed_on"] = target["failed_on"]
    elif is_stopped and not has_wrong_flags:
        kind = "stopped"
    elif target["fenced_nodes"]:
        kind = "fenced"
        values["node"] = target["fenced_nodes"][0]
    elif target["withdrawn"] and not has_wrong_flags:
        kind = "withdrawn"
        reason = target["withdrawn"]
    elif flags:
        kind = f"flags-{flags['result']}"
        reason = flags["detail"]
        values["node"] = flags["node"]
        # A node with a later version may report another result.
        kind = kind if kind in NOTICES else "flags-not-checked"
    elif target["tier"] == Tier.CACHE.value and len(target["changes"]) == 1:
        kind = {"etcd.nodes": "etcd-members", "coordinators": "coordinators"}.get(target["changes"][0]["key"], kind)
    changes = [
        join_messages(": ", (c["key"], describe_change(c["old_value"], c["new_value"]))) for c in target["changes"]
    ]
    rollout = _ROLLOUT.format_map(values)
    rejection = target["rejection"] if _ROLLOUT in NOTICES[kind] else ""
    notice = _create_notice(kind, values, [*filter(None, (reason, rejection)), *changes])
    # A second rollout at the same time could stop the last replica.
    if rejection or is_rolling:
        notice["commands"] = [command for command in notice["commands"] if command != rollout]
    if notice["omitted"]:
        notice["commands"].insert(0, f"yrnode config diff {target['revision']}")
    return notice


def _create_notice(
    kind: str, values: dict[str, Any], details: Sequence[str], nodes: Sequence[str] = ()
) -> NoticeJson:
    """Create a notice about a target, about nodes, or about this node."""
    values = {**values, "nodes": _name_nodes(nodes)}
    text, *commands = (template.format_map(values) for template in NOTICES[kind])
    return {
        "kind": kind,
        "target": values.get("target", ""),
        "nodes": list(nodes),
        "text": text,
        "values": values,
        "details": [
            d if len(d) <= MAX_DETAIL_LENGTH else f"{d[:MAX_DETAIL_LENGTH]}..." for d in details[:MAX_DETAILS]
        ],
        "omitted": len(details[MAX_DETAILS:]),
        "commands": commands,
        "remote_commands": {},
    }


def _name_nodes(nodes: Sequence[str]) -> str:
    """Shorten a list of nodes, as in "a, b, c, d (+252)". It has no words, because both languages use it."""
    return ", ".join(nodes[:MAX_NODES]) + (f" (+{len(nodes) - MAX_NODES})" if len(nodes) > MAX_NODES else "")
