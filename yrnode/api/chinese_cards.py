# ruff: noqa: RUF001
"""Cards in Chinese. The daemon's messages are in English, so a cause is made of its place and its kind."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from yrnode.api.cards import CardWriter
from yrnode.explain.incidents import chinese, start_advice
from yrnode.explain.incidents.advice import NO_LONGER_ACCEPTED, VARIANTS, find_variant
from yrnode.model.cause import Cause, Reason
from yrnode.model.known_errors import KNOWN_ERRORS
from yrnode.model.text import shorten_names
from yrnode.model.units import format_time_span

if TYPE_CHECKING:
    from yrnode.interface.cards import CardLineJson
    from yrnode.interface.incidents import AdviceJson, CulpritJson, IncidentFactsJson, PatternJson
    from yrnode.interface.revisions import NoticeJson

_UNITS = {"d": "天", "h": "小时", "min": "分", "s": "秒"}
_SPACE_BETWEEN_WORDS = re.compile("(?<=[一-鿿]) (?=[一-鿿])")


class ChineseCardWriter(CardWriter):
    def _choose(self, english: str, chinese: str) -> str:
        return chinese

    def _translate(self, text: str) -> str:
        return chinese.translate(text)

    def _format_span(self, seconds: float) -> str:
        return re.sub("[a-z]+", lambda unit: _UNITS[unit[0]], format_time_span(seconds))

    def _join_names(self, names: Sequence[str]) -> str:
        if not self.for_page:
            return shorten_names(names)
        return "、".join(re.sub("(.+) on (.+)", r"\2 上的 \1", name) for name in names)

    def _list_details(self, *causes: CulpritJson) -> list[str]:
        """Return the causes' details with their original messages, which have the numbers and names."""
        lines = (line for cause in causes for line in (cause["message"].removeprefix("was "), cause["detail"]))
        return list(filter(None, dict.fromkeys(lines)))

    def _list_repetition_lines(self, incident: IncidentFactsJson, own: AdviceJson | None) -> list[CardLineJson]:
        """Return no lines: a Chinese notification does not compare incidents."""
        return []

    def _describe_culprits(self, incident: IncidentFactsJson) -> str:
        culprits = "；".join(map(self._describe_cause, incident["culprits"]))
        return chinese.CERTAINTY_ZH.get(incident["certainty"], "{0}").format(culprits)

    def _describe_cause(self, cause: CulpritJson) -> str:
        node = cause["node"]
        component = cause["component"]
        place = f"{node} 上的 {component}" if node and component else component or (node and f"节点 {node}")
        variant = VARIANTS.get(find_variant(Cause(Reason(cause["kind"]), cause["message"], cause["detail"])))
        return "：".join(filter(None, (place, variant.title_zh if variant else chinese.translate(cause["kind"]))))

    def _describe_pattern(self, pattern: PatternJson) -> str:
        return chinese.PATTERNS_ZH[pattern["neighbour"] or pattern["kind"]].format(value=pattern["value"])

    def _describe_advice(self, advice: AdviceJson) -> str:
        values = {name: chinese.PLACES_ZH.get(value, value) for name, value in advice["values"].items()}
        template = chinese.PATTERN_ADVICE_ZH.get(values.get("pattern", "")) or chinese.ADVICE_ZH[advice["kind"]]
        if variant := VARIANTS.get(values.get("variant", "")):
            template = variant.text_zh
        notes = values.get("notes", "").split()
        if advice["kind"] == Reason.CONFIGURATION and "served" in notes:
            template = NO_LONGER_ACCEPTED.text_zh
        if error := KNOWN_ERRORS.get(values.get("error", "")):
            template = chinese.ERROR_ADVICE_ZH[values["error_form"]].replace("{advice}", template)
            values |= {"meaning": error.meaning[1], "cure": error.choose_cure("served" in notes)[1]}
        template += "".join(start_advice.NOTES[note][1] for note in notes if note in start_advice.NOTES)
        return self._fill_template(template, values)

    def _describe_notice(self, notice: NoticeJson) -> str:
        return self._fill_template(chinese.NOTICES_ZH[notice["kind"]], notice["values"])

    def _fill_template(self, template: str, values: Mapping[str, object]) -> str:
        text = template.format_map(values)
        return _SPACE_BETWEEN_WORDS.sub("", text) if self.for_page else text
