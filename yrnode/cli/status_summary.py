"""The first lines of `yrnode status`: the headline, the cards, and what concerns versions or this node."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from yrnode.api.card_text import format_block, format_cards
from yrnode.api.cards import MAX_OF_ONE_KIND, CardWriter
from yrnode.explain.availability.single_points import NEEDING_MORE_NPUS
from yrnode.model.cause import Reason
from yrnode.model.text import sanitize_text, shorten_names
from yrnode.model.versions import is_before

if TYPE_CHECKING:
    from yrnode.interface.availability import SinglePointJson
    from yrnode.interface.cards import CardJson
    from yrnode.interface.status import StatusJson, VersionsJson

WRITER = CardWriter()
_POSTPONING = (
    Reason.ETCD_UNAVAILABLE,
    Reason.ETCD_OVERLOADED,
    Reason.ETCD_ERRORS,
    Reason.ETCD_DATA_LOST,
    Reason.NODES_DIFFER,
)
_OLD_DAEMON = "this node's daemon is still yrnode 0.1.0; restart yrnode to upgrade it"


def format_summary(status: StatusJson) -> list[str]:
    lines = [sanitize_text(f"cluster {status['cluster']}: {status['service']['headline']}")]
    findings = WRITER.list_findings(status["incidents"], status["problems"])
    notices = WRITER.list_notices(status["config"]["notices"])
    lines += format_cards((*findings, *list_repetitions(status), *notices), status["at"])
    # A daemon of version 0.1.0 has neither of these keys.
    lines += format_block("risk", map(_describe_risk, status.get("single_points", ())))
    versions = describe_versions(status["versions"]) if "versions" in status else [_OLD_DAEMON]
    lines += format_block("version", versions)
    return lines + format_block(f"on {status['node']}", _describe_own_node(status))


def _describe_risk(point: SinglePointJson) -> str:
    """Describe a single point of failure, with its fix unless that needs more NPUs.

    That advice is left to `yrnode check`, because most operators cannot follow it.
    """
    return point["text"] if point["kind"] in NEEDING_MORE_NPUS else f"{point['text']}; {point['cure']}"


def list_repetitions(status: StatusJson, target: str = "") -> list[CardJson]:
    """Return a card for each repeating fault, except those that an open incident shows.

    A daemon of 0.1.0 has none.
    """
    open_names = {incident["name"] for incident in status["incidents"]}
    listed = [r for r in status.get("repetitions", ()) if target in ("", r["target"])]
    shown = [r for r in listed if r["incidents"][-1] not in open_names][:MAX_OF_ONE_KIND]
    return [WRITER.write_repetition(repetition, status["at"]) for repetition in shown]


def describe_versions(versions: VersionsJson) -> Iterator[str]:
    reached = versions["reached"]
    awaited = versions["waits_for"]
    behind = [node for version, nodes in versions["nodes"].items() if is_before(version, reached) for node in nodes]
    if len(versions["nodes"]) > 1 or awaited or behind:
        yield "; ".join(f"yrnode {version} on {shorten_names(nodes)}" for version, nodes in versions["nodes"].items())
    if awaited:
        ending = f"when no node runs {reached} any more, a downgrade to it is no longer possible"
        yield f"the upgrade waits for {shorten_names(awaited)}; {ending}"
    yield from (f"postponed: {work}" for work in versions["postponed"])
    if behind:
        yield f"the cluster has reached {reached}, and {shorten_names(behind)} may misread its data; upgrade there"


def _describe_own_node(status: StatusJson) -> Iterator[str]:
    if status["shutting_down"]:
        yield "yrnode is shutting down"
    if any(problem["kind"] in _POSTPONING for problem in status["problems"]):
        # The first effect is the detail of that problem.
        yield from status["etcd"]["postponed"][1:]
    if drain := status["drain"]:
        router = "removed from the router" if drain["deregistered"] else "not yet removed from the router"
        count = drain["unfinished_requests"]
        requests = f"{'unknown number of' if count is None else count} unfinished requests"
        detail = f"; {drain['detail']}" if drain["detail"] else ""
        yield f"draining: {router}, {requests}, stops in {drain['remaining_s']:.0f} s at the latest{detail}"
