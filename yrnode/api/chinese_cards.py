"""Cards in Chinese. A title has the place and the kind of a cause, which are known even if its message is English."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import TYPE_CHECKING

from yrnode.api.cards import CardWriter
from yrnode.explain.incidents import chinese, start_advice
from yrnode.explain.incidents.advice import NO_LONGER_ACCEPTED, VARIANTS
from yrnode.model.cause import Reason
from yrnode.model.known_errors import KNOWN_ERRORS
from yrnode.model.message import localize, to_chinese

if TYPE_CHECKING:
    from yrnode.interface.cards import CardLineJson
    from yrnode.interface.incidents import AdviceJson, CulpritJson, IncidentFactsJson, PatternJson
    from yrnode.interface.revisions import NoticeJson

_SPACE_BETWEEN_WORDS = re.compile("(?<=[一-鿿]) (?=[一-鿿])")


class ChineseCardWriter(CardWriter):
    def _choose(self, english: str, chinese: str) -> str:
        return chinese

    def _localize(self, text: str) -> str:
        return str(to_chinese(text))

    def _list_details(self, *causes: CulpritJson) -> list[str]:
        """Return the causes' messages, which have the numbers and names, and their details."""
        lines = (self._localize(line) for cause in causes for line in (cause["message"], cause["detail"]))
        titles = set(map(_name_kind, causes))
        return [line for line in dict.fromkeys(lines) if line and line not in titles]

    def _list_repetition_lines(self, incident: IncidentFactsJson, own: AdviceJson | None) -> list[CardLineJson]:
        """Return no lines: a Chinese notification does not compare incidents."""
        return []

    def _describe_culprits(self, incident: IncidentFactsJson) -> str:
        culprits = "；".join(map(self._describe_cause, incident["culprits"]))
        return chinese.CERTAINTY_ZH.get(incident["certainty"], "{0}").format(culprits)

    def _describe_cause(self, cause: CulpritJson) -> str:
        node = to_chinese(cause["node"])
        component = cause["component"]
        place = f"{node} 上的 {component}" if node and component else component or (node and f"节点 {node}")
        return "：".join(filter(None, (place, _name_kind(cause))))

    def _describe_pattern(self, pattern: PatternJson) -> str:
        return chinese.PATTERNS_ZH[pattern["neighbour"] or pattern["kind"]].format(value=pattern["value"])

    def _describe_advice(self, advice: AdviceJson) -> str:
        values = localize(advice["values"], "zh")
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
        return self._fill_template(chinese.NOTICES_ZH[notice["kind"]], localize(notice["values"], "zh"))

    def _fill_template(self, template: str, values: Mapping[str, object]) -> str:
        text = template.format_map(values)
        return _SPACE_BETWEEN_WORDS.sub("", text) if self.for_page else text


def _name_kind(cause: CulpritJson) -> str:
    variant = VARIANTS.get(cause["variant"])
    return variant.title_zh if variant else chinese.translate(cause["kind"])
