"""The first lines of `yrnode status`. The daemon determines causes, estimates and advice; they are formatted here.

cluster two: NOT SERVING for 12 s: serve is restarting

  serve/2  rank/serve/1 on b exited with code 1
           began at 06:26:00, 12 s ago; affects serve; expected ready in about 3 min
           no action needed: it restarts by itself; its log is on b
           command: yrnode logs rank/serve/1
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from typing import Any

from yrnode.cli.table import format_age, format_local_time, sanitize_text, shorten_names
from yrnode.model.units import format_time_span
from yrnode.model.versions import is_before

Json = dict[str, Any]

MAX_OF_ONE_KIND = 3
"""Of more incidents, problems or notices of one kind, only the first one is shown in full."""
_SPARE_NOTICES = ("not-replaced", "replacement-due", "spare-unavailable", "replaced")
_OLD_DAEMON = "this node's daemon is still yrnode 0.1.0; restart yrnode to upgrade it"


def format_summary(status: Json) -> list[str]:
    lines = [sanitize_text(f"cluster {status['cluster']}: {status['service']['headline']}")]
    lines += format_findings(status["incidents"], status["problems"], status["at"])
    lines += format_repetitions(status)
    lines += format_notices(status["config"]["notices"])
    # A daemon of version 0.1.0 has neither of these keys.
    lines += _format_block("risk", (f"{point['text']}; {point['cure']}" for point in status.get("single_points", ())))
    versions = describe_versions(status["versions"]) if "versions" in status else [_OLD_DAEMON]
    lines += _format_block("version", versions)
    return lines + _format_block(f"on {status['node']}", _describe_own_node(status))


def format_findings(incidents: Sequence[Json], problems: Sequence[Json], now: str) -> list[str]:
    """The incidents, then the problems that are not their obstacles. An empty line precedes each."""
    lines = []
    obstacles = []
    for incident, *others in group_by_kind(incidents):
        more = _describe_others([other["name"] for other in others])
        lines += _format_block(incident["name"], [*describe_incident(incident, now), *more])
        obstacles += [incident["obstacle"]["text"]] if incident["obstacle"] else []
    for problem, *others in group_by_kind(p for p in problems if p["text"] not in obstacles):
        more = _describe_others([" on ".join(filter(None, (p["component"], p["node"]))) for p in others])
        lines += _format_block("problem", [*_describe_problem(problem, now), *more])
    return lines


def format_repetitions(status: Json, target: str = "") -> list[str]:
    """Those of open incidents are shown there. A daemon of version 0.1.0 has none."""
    open_names = {incident["name"] for incident in status["incidents"]}
    lines = []
    listed = [r for r in status.get("repetitions", ()) if target in ("", r["target"])]
    for repetition in [r for r in listed if r["incidents"][-1] not in open_names][:MAX_OF_ONE_KIND]:
        age = format_age(repetition["last_at"], status["at"])
        title = f"{_describe_failed(repetition)} repeatedly, last {age} ago"
        facts = (*describe_patterns(repetition, status["at"]), *_describe_advice(repetition["advice"]))
        lines += _format_block("repeats", [title, *facts])
    return lines


def _describe_failed(repetition: Json) -> str:
    """The incidents of replicas are compared together, and each has the name of its group."""
    target = repetition["target"]
    origins = sorted({name.partition("/")[0] for name in repetition["incidents"]})
    is_shared = target in origins and len(origins) > 1
    return f"{shorten_names(origins)} have failed" if is_shared else f"{target} has failed"


def describe_patterns(repetition: Json, now: str) -> Iterator[str]:
    """Example: "3 of 4 incidents since 06:26:00: the same rank: rank/serve/1 on b"."""
    total = len(repetition["incidents"])
    since = format_local_time(repetition["first_at"], now)
    return (f"{p['count']} of {total} incidents since {since}: {p['text']}" for p in repetition["patterns"])


def format_notices(notices: Iterable[Json]) -> list[str]:
    """See `api.config_notices`. They are sorted by kind."""
    lines = []
    for _, equal in groupby(notices, key=lambda notice: notice["kind"]):
        for notice, *others in _fold_many(list(equal)):
            more = _describe_others([other["target"] or ", ".join(other["nodes"]) for other in others])
            lines += _format_block(
                "spare" if notice["kind"] in _SPARE_NOTICES else "config", [*describe_notice(notice), *more]
            )
    return lines


def describe_notice(notice: Json) -> list[str]:
    omitted = [f"and {notice['omitted']} more"] if notice["omitted"] else []
    return [notice["text"], *notice["details"], *omitted, *_describe_commands(notice)]


def _describe_commands(source: Json) -> Iterator[str]:
    yield from (f"command: {command}" for command in source["commands"])
    # A daemon of version 0.1.0 has no such key.
    for node, commands in source.get("remote_commands", {}).items():
        yield from (f"on {node}: {command}" for command in commands)


def describe_incident(incident: Json, now: str) -> Iterator[str]:
    """An open or a past one."""
    is_open = incident["state"] == "open"
    facts = [_describe_beginning(incident["began_at"], now), f"affects {shorten_names(incident['affected'])}"]
    if not is_open:
        facts[1:] = [f"lasted {format_incident_length(incident)}", f"affected {shorten_names(incident['affected'])}"]
    elif incident["remaining_s"] is not None:
        basis = " (measured with the previous configuration)" if incident["estimate_outdated"] else ""
        facts.append(f"expected ready in about {format_time_span(max(1, incident['remaining_s']))}{basis}")
    yield incident["cause"]
    yield "; ".join(facts)
    details = list(dict.fromkeys(cause["detail"] for cause in incident["culprits"] if cause["detail"]))
    if details:
        yield f"detail: {'; '.join(details)}"
    if repetition := incident.get("repetition"):
        yield from describe_patterns(repetition, now)
        if repetition["advice"] != incident.get("advice"):
            yield from _describe_advice(repetition["advice"])
    if is_open:
        for label, cause in (("last attempt", incident["last_attempt"]), ("obstacle", incident["obstacle"])):
            if cause:
                detail = "" if cause["detail"] in ("", *details) else f" ({cause['detail']})"
                details.append(cause["detail"])
                yield f"{label}: {cause['text']}{detail}"
        yield from _describe_advice(incident["advice"])


def format_incident_length(incident: Json) -> str:
    """The end of an incident in the state `unknown` was not seen by this node."""
    length = format_time_span(incident["duration_s"])
    return f"at least {length}" if incident["state"] == "unknown" else length


def group_by_kind(findings: Iterable[Json]) -> Iterator[list[Json]]:
    """Those that need an operator are first."""
    kinds = defaultdict(list)
    for finding in sorted(findings, key=lambda finding: not finding["advice"]["action_needed"]):
        kinds[finding["kind"], finding["advice"]["kind"]].append(finding)
    for equal in kinds.values():
        yield from _fold_many(equal)


def _fold_many(equal: list[Json]) -> list[list[Json]]:
    return [equal] if len(equal) > MAX_OF_ONE_KIND else [[finding] for finding in equal]


def _format_block(title: str, lines: Iterable[str]) -> list[str]:
    block = [sanitize_text(f"  {'' if i else title:<{max(len(title), 7)}}  {line}") for i, line in enumerate(lines)]
    return ["", *block] if block else []


def _describe_others(names: Sequence[str]) -> list[str]:
    return [f"{len(names)} more of this kind: {shorten_names(names)}"] if names else []


def _describe_beginning(at: str, now: str) -> str:
    return f"began at {format_local_time(at, now)}, {format_age(at, now)} ago"


def _describe_problem(problem: Json, now: str) -> Iterator[str]:
    yield problem["text"]
    yield "; ".join(filter(None, (_describe_beginning(problem["since"], now), problem["detail"])))
    yield from _describe_advice(problem["advice"])


def _describe_advice(advice: Json) -> Iterator[str]:
    yield advice["text"]
    yield from _describe_commands(advice)
    if advice["action_needed"]:
        yield f"runbook: {advice['runbook']}"


def describe_versions(versions: Json) -> Iterator[str]:
    reached = versions["reached"]
    awaited = versions["waits_for"]
    behind = [node for version, nodes in versions["nodes"].items() if is_before(version, reached) for node in nodes]
    if len(versions["nodes"]) > 1 or awaited or behind:
        yield "; ".join(f"yrnode {version} on {shorten_names(nodes)}" for version, nodes in versions["nodes"].items())
    if awaited:
        ending = f"when no node runs {reached} any more, none can return to it"
        yield f"the upgrade waits for {shorten_names(awaited)}; {ending}"
    yield from (f"postponed: {work}" for work in versions["postponed"])
    if behind:
        yield f"the cluster has reached {reached}, and {shorten_names(behind)} may misread its data; upgrade there"


def _describe_own_node(status: Json) -> Iterator[str]:
    if status["shutting_down"]:
        yield "yrnode is shutting down"
    if any(problem["message"] == status["etcd"]["postponed_reason"] for problem in status["problems"]):
        # The first effect is the detail of that problem.
        yield from status["etcd"]["postponed"][1:]
    if drain := status["drain"]:
        router = "removed from the router" if drain["deregistered"] else "not yet removed from the router"
        count = drain["unfinished_requests"]
        requests = f"{'unknown number of' if count is None else count} unfinished requests"
        detail = f"; {drain['detail']}" if drain["detail"] else ""
        yield f"draining: {router}, {requests}, stops in {drain['remaining_s']:.0f} s at the latest{detail}"
