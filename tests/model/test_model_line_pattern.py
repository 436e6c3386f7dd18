"""A search of only some lines finds the same matches as one of the whole text."""

import itertools
import re
import sys

import pytest

from yrnode.model import redaction
from yrnode.model.line_pattern import LinePattern, find_texts, find_words
from yrnode.model.secrets import SECRET_NAMES


def test_each_short_text_gives_the_same_result_as_a_search_of_all_lines():
    pattern = re.compile(r"(?<!b)b?a\s*[ab]")
    lines = LinePattern(pattern)
    for text in map("".join, itertools.product("ab \n", repeat=7)):
        assert lines.replace_matches(lambda _: "*", text, find_texts(text, ["a"])) == pattern.sub("*", text)


def test_each_character_that_matches_a_letter_is_found_at_its_position():
    variants = re.findall("(?i)[a-z]", "".join(map(chr, range(sys.maxunicode + 1))))
    for letter, variant in itertools.product("abcdefghijklmnopqrstuvwxyz", variants):
        expected = [2] if re.fullmatch(letter, variant, re.IGNORECASE) else []
        assert list(find_words(f"中\n{variant}", [letter])) == expected


@pytest.mark.parametrize("form", ["{}{}=value", "{}_{}\n:\nvalue", "--{}-{} value", "{1}: value"])
def test_no_name_of_a_secret_is_in_a_line_that_the_redaction_skips(form):
    words = set(re.findall("[a-z]+", SECRET_NAMES))
    redact = redaction.Redactor()
    for text in itertools.starmap(form.format, itertools.product(words, repeat=2)):
        if redaction._ASSIGNMENT.search(text) or redaction._FLAG.search(text):
            assert "value" not in redact(f"first\n{text}\nlast")


@pytest.mark.parametrize("prefix", ["Bearer\n", "sk-", "hf_", "ghp_", "gho_", "ghu_", "ghs_", "GHR_"])
def test_a_secret_of_a_known_form_is_redacted_in_any_line(prefix):
    assert "x" * 20 not in redaction.Redactor()(f"first\n{prefix}{'x' * 20}\nlast")
