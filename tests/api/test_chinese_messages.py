"""The templates of the Chinese messages follow the source."""

import re

from tests.support.pages import ROOT
from yrnode.api.chinese_messages import MESSAGES_ZH

OTHER_PROGRAMS = ("Cannot connect to host",)
COMPOSED = ("all groups are stopped by", "receives regular requests", "replaces revision")


def test_the_words_of_each_template_are_still_in_a_message():
    files = (path for path in (ROOT / "yrnode").rglob("*.py") if path.name != "chinese_messages.py")
    source = "".join(path.read_text("utf-8") for path in files) + "".join(OTHER_PROGRAMS)
    parts = {part.strip() for template in MESSAGES_ZH for part in re.split(r"\{\w+\}|[:;,()\]]", template)}
    # The source composes these with a verb or a number.
    words = {re.sub(r"^(\w+ (?=requested by)|has (?=1 request))", "", part) for part in parts}
    assert sorted(part for part in words if part not in source) == sorted(COMPOSED)


def test_no_translation_has_a_placeholder_that_its_message_lacks():
    for template, chinese in MESSAGES_ZH.items():
        kinds = re.findall(r"\{(\w+)\}", template)
        assert set(kinds) <= {"message", "own", "name", "names", "component", "number"}, template
        assert all(int(number) < len(kinds) for number in re.findall(r"\{(\d)\}", chinese)), template
