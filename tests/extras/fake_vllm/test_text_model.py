"""The prompts that the fake vLLM answers rightly."""

import pytest

from yrnode.extras.fake_vllm.text_model import continue_text


@pytest.mark.parametrize(
    ("prompt", "beginning"),
    [
        ("17, 18, 19, 20,", " 21, 22, 23"),
        ("10 20 30", " 40 50"),
        ("red green blue; red green blue; red green", " blue; red green blue;"),
        ("Name: Ada Lovelace\nSome other text.\nName: Ada", " Lovelace\n"),
        ("Rome is in Italy.\nOslo is in", " Norway."),
        ("What is the capital of Kenya?", " Nairobi."),
    ],
)
def test_evident_continuation(prompt, beginning):
    assert "".join(continue_text(prompt)).startswith(beginning)


@pytest.mark.parametrize("prompt", ["", "a", "hello", "1, 2, 7,", "canary 1766741129305718462"])
def test_other_prompts_have_no_answer(prompt):
    assert continue_text(prompt) == []
