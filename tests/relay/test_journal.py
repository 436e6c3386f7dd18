"""The marks of a rank, and the files that switch them off."""

import json
import os
from dataclasses import replace

import pytest

from yrnode.model.cause import Cause, Reason
from yrnode.model.lifecycle import Tier
from yrnode.model.spec import ComponentSpec
from yrnode.programs.vllm.spec import resumption
from yrnode.relay.rank import journal, marks, switch


@pytest.fixture(autouse=True)
def identity(monkeypatch):
    monkeypatch.setattr(switch, "read_identity", lambda: ("blue", 1))


def answer(words, steps=b"", name="a", prompt=(1, 2), finish="stop"):
    """Return the events and the marks of a rank that writes one word in each step."""
    own = journal.take_ticket({"stream": True, marks.ARGUMENTS: marks.create_ticket(steps)})
    own.set_prompt(prompt)
    sent = b""
    for at, word in enumerate(words):
        if at >= len(own.earlier_steps):
            own.add_step([at], finish if at == len(words) - 1 else None)
        sent += own.mark(b"data: %s\n\n" % json.dumps({"id": name, "created": ord(name), "text": word}).encode())
    blocks = (sent + own.mark(marks.DONE + b"\n\n")).split(b"\n\n")[:-1]
    return [b for b in blocks if b.startswith(b"data")], [
        b[len(marks.PREFIX) :] for b in blocks if b.startswith(b":")
    ]


@pytest.mark.parametrize("cut", [1, 2, 3])
def test_another_rank_sends_the_rest_under_the_same_id(cut):
    events, found = answer("wxyz")
    assert answer("wxyz", b"," + b",".join(found[:cut]), "b") == (events[cut:], found[cut:])


@pytest.mark.parametrize(
    ("words", "prompt", "reason"), [("wXyz", (1, 2), b"another answer"), ("wxyz", (1,), b"template")]
)
def test_a_replay_that_differs_is_refused(words, prompt, reason):
    events, found = answer(words, b"," + b",".join(answer("wxyz")[1][:2]), prompt=prompt)
    assert (events, found[0].startswith(marks.REFUSE), reason in found[0]) == ([], True, True)


@pytest.mark.parametrize("finish", ["abort", "error"])
def test_a_failed_answer_has_no_end(finish):
    assert answer("wxyz", finish=finish)[1] == answer("wxyz")[1][:-1]


@pytest.mark.parametrize("ticket", ["[2]", "[1,5]", "[1,[0,[3]]]", "{", 7])
def test_an_unknown_ticket_is_removed_and_its_guard_stays(ticket):
    body = {marks.ARGUMENTS: {marks.TICKET: ticket, marks.GUARD: {}}}
    assert (journal.take_ticket(body), body) == (None, {marks.ARGUMENTS: {marks.GUARD: {}}})


@pytest.mark.parametrize(
    "fields", [{"n": 2}, {"logprobs": 0}, {"echo": True}, {"prompt": ["a", "b"]}, {"stream": False}]
)
def test_what_cannot_be_replayed_is_not_marked(fields):
    assert not journal.take_ticket({"stream": True, marks.ARGUMENTS: marks.create_ticket(), **fields}).is_marked


DIED = Cause(Reason.START_FAILED, "did not start")


@pytest.mark.parametrize(
    ("marker", "fault", "is_on"),
    [
        (resumption.PROVING_FILE, DIED, False),
        (resumption.PROVING_FILE, replace(DIED, signal=9), True),
        (resumption.PROVING_FILE, None, True),
        (switch.OFF_FILE, DIED, True),
        ("other", replace(DIED, detail="No module named 'yrnode_resumption'"), False),
    ],
)
def test_only_a_death_in_it_keeps_it_off_for_a_day(tmp_path, marker, fault, is_on):
    spec = resumption.add_resumption(ComponentSpec("r", "rank", Tier.ENGINE, (), {}, tmp_path, tmp_path), "m", {})
    (tmp_path / marker).write_text("a failed test")
    assert [bool(resumption.prepare_resumption(spec, cause)) for cause in (fault, None)] == [is_on] * 2
    for path in tmp_path.rglob("*"):
        os.utime(path, (0, 0))
    assert resumption.prepare_resumption(spec, None)
    assert {path.stat().st_mtime for path in tmp_path.rglob("*.py")} == {0}
