"""Build the card of an incident, a problem, a repeated fault or a notice: a title, and lines with a role.

Cards are made of the JSON status, so the daemon and the commands make the same ones.
`card_text.py`, `notification_text.py`, `web_page.py` and `web/cards.js` only lay them out.

    role       example
    detail     ValueError: no block
    pattern    3 of 4 incidents: the same rank
    since      a time and its age
    fact       affects serve                        facts share one line of a text
    field      obstacle: port 8000 is in use        a line of its own
    estimate   expected ready in about 3 min
    advice, commands, runbook                       what to do
    more       3 more of this kind                  what is left out
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from typing import TYPE_CHECKING, TypeVar

from yrnode.api.timestamps import format_age
from yrnode.model.grouping import group_pairs
from yrnode.model.message import Message
from yrnode.model.text import join_names, shorten_names
from yrnode.model.units import format_time_span

if TYPE_CHECKING:
    from yrnode.interface.cards import CardJson, CardLineJson
    from yrnode.interface.incidents import (
        AdviceJson,
        CulpritJson,
        FailedAttemptJson,
        IncidentFactsJson,
        OpenIncidentJson,
        PatternJson,
        ProblemJson,
        RepetitionJson,
    )
    from yrnode.interface.revisions import NoticeJson

T = TypeVar("T")
Finding = TypeVar("Finding", "OpenIncidentJson", "ProblemJson")

MAX_OF_ONE_KIND = 3
"""If more incidents, problems or notices are of one kind, a text shows only the first one in full."""
_SPARE_NOTICES = ("not-replaced", "replacement-due", "spare-unavailable", "replaced")
_FAILURE_NOTICES = (
    *("not-replaced", "rejected", "returned", "flags-rejected", "withdrawn", "bare-proxy"),
    *("lossy-etcd", "open-etcd", "open-external-etcd", "open-entry", "open-ports"),
)


class CardWriter:
    """Writes English. `for_page`: the page has room for all cards and names, and a section for repeated faults."""

    def __init__(self, for_page: bool = False) -> None:
        self.for_page = for_page

    def list_findings(
        self, incidents: Sequence[OpenIncidentJson], problems: Sequence[ProblemJson]
    ) -> Iterator[CardJson]:
        """Yield the incidents, then the problems that are not shown as their obstacles."""
        obstacles = []
        for incident, *others in self._group_by_kind(incidents):
            yield self._add_others(self.write_open_incident(incident), [other["name"] for other in others])
            obstacles += [incident["obstacle"]["text"]] if incident["obstacle"] else []
        for problem, *equal in self._group_by_kind([p for p in problems if p["text"] not in obstacles]):
            yield self._add_others(self._write_problem(problem), [describe_place(other) for other in equal])

    def list_notices(self, notices: Iterable[NoticeJson]) -> Iterator[CardJson]:
        """Yield the cards of the notices, which are sorted by kind: see `config_notices.py`."""
        for _, equal in groupby(notices, key=lambda notice: notice["kind"]):
            for notice, *others in self._fold_many(list(equal)):
                names = [other["target"] or ", ".join(other["nodes"]) for other in others]
                yield self._add_others(self.write_notice(notice), names)

    def write_open_incident(self, incident: OpenIncidentJson) -> CardJson:
        lines = [self._write_beginning(incident["began_at"]), self._write_affected(incident)]
        if not self.for_page:
            lines += self._list_repetition_lines(incident, incident["advice"])
        if attempt := incident["last_attempt"]:
            lines.append(self._write_cause(self._choose("last attempt", "上次尝试"), attempt))
        if obstacle := incident["obstacle"]:
            lines.append(self._write_cause(self._choose("obstacle", "受阻原因"), obstacle))
        if incident["remaining_s"] is not None:
            lines.append(self._write_estimate(incident["remaining_s"], incident["estimate_outdated"]))
        lines += self._list_advice(incident["advice"])
        return self._write_incident(incident, _get_level(incident["advice"]), lines)

    def write_past_incident(self, incident: IncidentFactsJson) -> CardJson:
        """Write the card of an ended incident for a text. The page uses `write_history_entry`."""
        length = _create_line("fact", format_incident_length(incident), "lasted")
        affected = _create_line("fact", self._join_names(incident["affected"]), "affected")
        lines = [self._write_beginning(incident["began_at"]), length, affected]
        return self._write_incident(incident, "", [*lines, *self._list_repetition_lines(incident, None)])

    def write_history_entry(self, incident: IncidentFactsJson) -> CardJson:
        patterns = self.list_patterns(incident["repetition"]) if incident["repetition"] else []
        return self._write_incident(incident, "", [*patterns, self._write_affected(incident)])

    def write_repetition(self, repetition: RepetitionJson, now: str) -> CardJson:
        lines = self.list_patterns(repetition)
        if self.for_page:
            names = self._join_names(_list_failed(repetition))
            title = self._choose(f"{_describe_failed(repetition)} repeatedly", f"{names} 反复发生故障")
            first = _create_line("fact", "", self._choose("since", "开始时间"), repetition["first_at"])
            label = self._choose("last failure", "上次失败")
            lines += [first, _create_line("since", repetition["incidents"][-1], label, repetition["last_at"])]
        else:
            title = f"{_describe_failed(repetition)} repeatedly, last {format_age(repetition['last_at'], now)} ago"
        lines += self._list_advice(repetition["advice"])
        return _create_card("repetition", "repeats", _get_level(repetition["advice"]), title, lines)

    def list_patterns(self, repetition: RepetitionJson) -> list[CardLineJson]:
        label = self._choose("{0} of {1} incidents", "{1} 次故障中有 {0} 次")
        total = len(repetition["incidents"])
        return [
            _create_line(
                "pattern", self._describe_pattern(p), label.format(p["count"], total), repetition["first_at"]
            )
            for p in repetition["patterns"]
        ]

    def write_notice(self, notice: NoticeJson) -> CardJson:
        lines = [_create_line("detail", self._localize(detail)) for detail in notice["details"]]
        if notice["omitted"]:
            omitted = self._choose("{0} more" if self.for_page else "and {0} more", "另有 {0} 项")
            lines.append(_create_line("more", omitted.format(notice["omitted"])))
        name = "spare" if notice["kind"] in _SPARE_NOTICES else "config"
        level = "warn" if notice["kind"] in _FAILURE_NOTICES else ""
        return _create_card("notice", name, level, self._describe_notice(notice), lines + _list_commands(notice))

    def _write_incident(self, incident: IncidentFactsJson, level: str, lines: list[CardLineJson]) -> CardJson:
        details = [_create_line("detail", detail) for detail in self._list_details(*incident["culprits"])]
        if request := incident["deadly_request"]:
            details.append(_create_line("field", request, self._choose("caused by request", "引发故障的请求")))
        title = self._describe_culprits(incident)
        return _create_card("incident", incident["name"], level, title, details + lines)

    def _write_problem(self, problem: ProblemJson) -> CardJson:
        lines = [_create_line("detail", detail) for detail in self._list_details(problem)]
        lines += [self._write_beginning(problem["since"]), *self._list_advice(problem["advice"])]
        return _create_card("problem", "problem", _get_level(problem["advice"]), self._describe_cause(problem), lines)

    def _write_beginning(self, at: str) -> CardLineJson:
        return _create_line("since", "", self._choose("since" if self.for_page else "began at", "开始时间"), at)

    def _write_affected(self, incident: IncidentFactsJson) -> CardLineJson:
        return _create_line("fact", self._join_names(incident["affected"]), self._choose("affects", "影响范围"))

    def _write_cause(self, label: str, cause: FailedAttemptJson) -> CardLineJson:
        return _create_line("field", self._describe_cause(cause), label, details=self._list_details(cause))

    def _write_estimate(self, seconds: float, is_outdated: bool) -> CardLineJson:
        span = format_time_span(max(1, seconds))
        text = self._localize(Message("expected ready in about {}", "预计约 {}后就绪", span))
        basis = f"measured with {'another' if self.for_page else 'the previous'} configuration"
        remarks = [self._choose(basis, "按配置变更前的耗时估算")] if is_outdated else []
        return _create_line("estimate", text, self._choose("recovery", "恢复进度"), details=remarks)

    def _list_repetition_lines(self, incident: IncidentFactsJson, own: AdviceJson | None) -> list[CardLineJson]:
        """Return the lines about a repeated fault. `own`: the advice of the incident, which is shown only once."""
        if not (repetition := incident["repetition"]):
            return []
        advice = repetition["advice"]
        return self.list_patterns(repetition) + (self._list_advice(advice) if advice != own else [])

    def _list_advice(self, advice: AdviceJson) -> list[CardLineJson]:
        lines = [_create_line("advice", self._describe_advice(advice)), *_list_commands(advice)]
        if advice["action_needed"] or self.for_page:
            label = self._choose("runbook", "故障处理手册")
            lines.append(_create_line("runbook", self._localize(advice["runbook"]), label))
        return lines

    def _add_others(self, card: CardJson, names: Sequence[str]) -> CardJson:
        if names:
            text = self._choose("{0} more of this kind: {1}", "另有 {0} 项同类情况")
            card["lines"].append(_create_line("more", text.format(len(names), shorten_names(names))))
        return card

    def _group_by_kind(self, findings: Sequence[Finding]) -> list[list[Finding]]:
        """Group the findings that share a card. In a text, those that need an operator come first."""
        if self.for_page:
            return [[finding] for finding in findings]
        ordered = sorted(findings, key=lambda finding: not finding["advice"]["action_needed"])
        kinds = group_pairs(((finding["kind"], finding["advice"]["kind"]), finding) for finding in ordered)
        return [folded for equal in kinds.values() for folded in self._fold_many(equal)]

    def _fold_many(self, equal: list[T]) -> list[list[T]]:
        return [equal] if len(equal) > MAX_OF_ONE_KIND and not self.for_page else [[item] for item in equal]

    def _join_names(self, names: Sequence[str]) -> str:
        return self._localize(join_names(names) if self.for_page else shorten_names(names))

    # `ChineseCardWriter` replaces the following methods.

    def _choose(self, english: str, chinese: str) -> str:
        return english

    def _localize(self, text: str) -> str:
        return text

    def _list_details(self, *causes: CulpritJson) -> list[str]:
        return list(dict.fromkeys(cause["detail"] for cause in causes if cause["detail"]))

    def _describe_culprits(self, incident: IncidentFactsJson) -> str:
        return incident["cause"]

    def _describe_cause(self, cause: FailedAttemptJson) -> str:
        return cause["text"]

    def _describe_pattern(self, pattern: PatternJson) -> str:
        return pattern["text"]

    def _describe_advice(self, advice: AdviceJson) -> str:
        return advice["text"]

    def _describe_notice(self, notice: NoticeJson) -> str:
        return notice["text"]


def select_lines(card: CardJson, *roles: str) -> list[CardLineJson]:
    return [line for line in card["lines"] if line["role"] in roles]


def describe_place(cause: CulpritJson) -> str:
    return " on ".join(filter(None, (cause["component"], cause["node"])))


def format_incident_length(incident: IncidentFactsJson) -> str:
    """Format how long an incident has lasted. This node has not seen the end of one in the state `unknown`."""
    length = format_time_span(incident["duration_s"])
    return f"at least {length}" if incident["state"] == "unknown" else length


def _create_card(kind: str, name: str, level: str, title: str, lines: list[CardLineJson]) -> CardJson:
    return {"kind": kind, "name": name, "level": level, "title": title, "lines": lines}


def _create_line(
    role: str, text: str, label: str = "", at: str | None = None, details: Iterable[str] = ()
) -> CardLineJson:
    return {"role": role, "label": label, "text": text, "at": at, "details": list(details)}


def _get_level(advice: AdviceJson) -> str:
    return "bad" if advice["action_needed"] else "warn"


def _list_commands(source: AdviceJson | NoticeJson) -> list[CardLineJson]:
    by_node = {"": source["commands"], **source["remote_commands"]}
    return [_create_line("commands", "", node, details=commands) for node, commands in by_node.items() if commands]


def _describe_failed(repetition: RepetitionJson) -> str:
    names = _list_failed(repetition)
    return f"{shorten_names(names)} {'have' if len(names) > 1 else 'has'} failed"


def _list_failed(repetition: RepetitionJson) -> list[str]:
    """List what has failed repeatedly.

    The incidents of replicas are compared together, and each has the name of its group.
    """
    target = repetition["target"]
    origins = sorted({name.partition("/")[0] for name in repetition["incidents"]})
    return origins if target in origins else [target]
