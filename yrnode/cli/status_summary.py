"""The first lines of `yrnode status`: the headline, the cards, and what concerns versions or this node."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from yrnode.api.card_text import format_block, format_cards
from yrnode.api.cards import MAX_OF_ONE_KIND, CardWriter
from yrnode.explain.status.single_points import NEEDING_MORE_NPUS
from yrnode.model.cause import Reason
from yrnode.model.text import sanitize_text, shorten_names

if TYPE_CHECKING:
    from yrnode.interface.availability import SinglePointJson
    from yrnode.interface.cards import CardJson
    from yrnode.interface.status import StatusJson

WRITER = CardWriter()
_POSTPONING = (
    Reason.ETCD_UNAVAILABLE,
    Reason.ETCD_OVERLOADED,
    Reason.ETCD_ERRORS,
    Reason.ETCD_DATA_LOST,
    Reason.NODES_DIFFER,
)


def format_summary(status: StatusJson) -> list[str]:
    lines = [sanitize_text(f"cluster {status['cluster']}: {status['service']['headline']}")]
    findings = WRITER.list_findings(status["incidents"], status["problems"])
    notices = WRITER.list_notices(status["config"]["notices"])
    lines += format_cards((*findings, *list_repetitions(status), *notices), status["at"])
    lines += format_block("risk", map(_describe_risk, status["single_points"]))
    lines += format_block("version", _describe_upgrade(status["versions"]["nodes"]))
    return lines + format_block(f"on {status['node']}", _describe_own_node(status))


def _describe_risk(point: SinglePointJson) -> str:
    """Describe a single point of failure, with its fix unless that needs more NPUs.

    That advice is left to `yrnode check`, because most operators cannot follow it.
    """
    return point["text"] if point["kind"] in NEEDING_MORE_NPUS else f"{point['text']}; {point['cure']}"


def list_repetitions(status: StatusJson, target: str = "") -> list[CardJson]:
    """Return a card for each repeating fault, except those that an open incident shows."""
    open_names = {incident["name"] for incident in status["incidents"]}
    listed = [r for r in status["repetitions"] if target in ("", r["target"])]
    shown = [r for r in listed if r["incidents"][-1] not in open_names][:MAX_OF_ONE_KIND]
    return [WRITER.write_repetition(repetition, status["at"]) for repetition in shown]


def _describe_upgrade(nodes_by_version: dict[str, list[str]]) -> list[str]:
    """Describe an unfinished upgrade. The highest version is the last key."""
    if len(nodes_by_version) < 2:
        return []
    *earlier, _ = nodes_by_version.values()
    remaining = shorten_names([node for nodes in earlier for node in nodes])
    return [
        "; ".join(f"yrnode {version} on {shorten_names(nodes)}" for version, nodes in nodes_by_version.items()),
        f"the upgrade waits for {remaining}; until then, yrnode apply refuses changed files",
    ]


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
