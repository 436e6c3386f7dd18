"""Which sampling parameters let a stream continue."""

from dataclasses import dataclass, field

import pytest

from yrnode.injected.middleware.journal import StreamJournal
from yrnode.injected.middleware.replay import Replay


class Array:
    def __ne__(self, other):
        raise ValueError("the truth value of an array is ambiguous")


@dataclass
class SamplingParams:
    """Those of a later release."""

    temperature: float = 1.0
    frequency_penalty: float = 0.0
    stop: object = None
    structured_outputs: object = None
    bad_words: list = field(default_factory=list)
    new_limit: object = None
    new_switch: bool = True
    _derived: object = None


SamplingParams.__struct_fields__ = tuple(SamplingParams.__annotations__)


def check_params(earlier=(), *, is_marked=True, moves_grammar=True, **fields):
    journal = StreamJournal(list(earlier), is_marked=is_marked)
    Replay(None, journal, str).check_params(SamplingParams(**fields), moves_grammar=moves_grammar)
    return journal


@pytest.mark.parametrize(
    ("fields", "resumes"),
    [
        ({}, True),
        ({"temperature": 0, "frequency_penalty": 1, "_derived": 1}, True),
        ({"bad_words": []}, True),
        ({"bad_words": None}, True),
        ({"bad_words": ["a b"]}, False),
        ({"new_limit": 0}, False),
        ({"new_limit": Array()}, False),
        ({"new_switch": True}, True),
        ({"new_switch": False}, False),
        ({"structured_outputs": "grammar"}, True),
        ({"structured_outputs": "grammar", "moves_grammar": False}, False),
        ({"is_marked": False}, False),
    ],
)
def test_a_field_that_is_not_known_to_be_safe_prevents_resumption_if_it_is_set(fields, resumes):
    journal = check_params(**fields)
    assert (journal.is_marked, journal.refusal) == (resumes, "")


def test_a_rank_refuses_such_a_stream_that_an_earlier_release_has_begun():
    earlier = [[0, [[1]], [0, 0], ""]]
    assert check_params(earlier, bad_words=["a b"]).mark(b"data: {}").startswith(b": yr1 refuse ")
    # Prefill computes the prompt without marks, and leaves the decision to decode.
    assert not check_params(earlier, is_marked=False, bad_words=["a b"]).refusal
