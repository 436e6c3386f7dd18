"""The marks of a rank, and the files that switch them off."""

import importlib
import itertools
import json
import os
from dataclasses import replace

import pytest

from tests.support.releases import LAST_RELEASE, build_release
from yrnode.injected.middleware import journal, marks, switch
from yrnode.model.cause import Cause, Reason
from yrnode.model.lifecycle import Tier
from yrnode.model.spec import ComponentSpec
from yrnode.programs.vllm.spec import resumption


@pytest.fixture(autouse=True)
def identity(monkeypatch):
    monkeypatch.setattr(switch, "read_identity", lambda: ("blue", 1))


def answer(words, steps=b"", name="a", prompt=(1, 2), finish="stop", rank=journal, describe=lambda name, at: {}):
    """Return the events and the marks of a rank that writes one word in each step. `describe`: further fields."""
    own = rank.take_ticket({"stream": True, marks.ARGUMENTS: marks.create_ticket(steps)})
    own.set_prompt(prompt)
    sent = b""
    for at, word in enumerate(words):
        if at >= len(own.earlier_steps):
            own.add_step([at], finish if at == len(words) - 1 else None)
        event = {"id": name, "created": ord(name), "text": word, **describe(name, at)}
        sent += own.mark(b"data: %s\n\n" % json.dumps(event).encode())
    blocks = (sent + own.mark(marks.DONE + b"\n\n")).split(b"\n\n")[:-1]
    return [b for b in blocks if b.startswith(b"data")], [
        b[len(marks.PREFIX) :] for b in blocks if b.startswith(b":")
    ]


@pytest.mark.parametrize("cut", [1, 2, 3])
def test_another_rank_sends_the_rest_under_the_same_id(cut):
    events, found = answer("wxyz")
    assert answer("wxyz", b"," + b",".join(found[:cut]), "b") == (events[cut:], found[cut:])


def join_marks(found):
    return b"".join(b"," + mark for mark in found)


def test_an_event_that_is_serialized_in_another_way_gets_the_same_id():
    """vllm-ascend 0.23 does that to the last step if it has arguments of a tool call, as is usual with MTP."""
    values = journal.RandomValues([['"id":"a"', '"created":1']])
    assert values.translate(b'{"id":"b","created":2}')[0] == b'{"id":"a","created":1}'
    assert values.translate(b'{"id": "b", "created": 2}')[0] == b'{"id": "a", "created": 1}'


def test_each_random_value_keeps_the_form_in_which_the_client_got_it():
    def describe(name, at):
        return {"item_id": f"{name}{at // 2}", "earlier": [{"id": f"{name}{number}"} for number in range(at // 2)]}

    found = []
    for name in "ab":
        found += answer("uvwxyz", join_marks(found), name, describe=describe)[1][:2]
    last = json.loads(answer("uvwxyz", join_marks(found), "c", describe=describe)[0][-2][5:])
    assert (last["id"], last["earlier"], last["item_id"]) == ("a", [{"id": "a0"}, {"id": "b1"}], "c2")


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ({"prompt_tokens": 9, "prompt_tokens_details": {"cached_tokens": 8}}, {"prompt_tokens": 9}),
        ({"input_tokens": 1, "cache_read_input_tokens": 8}, {"input_tokens": 9}),
    ],
)
def test_the_cache_of_a_rank_does_not_prevent_a_replay(first, second):
    found = answer("wxyz", describe=lambda *_: {"usage": first})[1]
    assert answer("wxyz", join_marks(found[:2]), describe=lambda *_: {"usage": second})[1] == found[2:]


def test_a_stream_moves_between_this_release_and_the_last_one_in_any_order(tmp_path, monkeypatch):
    def describe(name, at):
        return {"calls": [{"id": f"call-{name}{at}"}], "usage": {"prompt_tokens": 2, "completion_tokens": at}}

    (tmp_path / "earlier_rank").mkdir()
    for source in (build_release(LAST_RELEASE).parent / "source/yrnode/injected/middleware").glob("*.py"):
        text = source.read_text().replace("yrnode.injected.middleware", "earlier_rank")
        (tmp_path / "earlier_rank" / source.name).write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    earlier = importlib.import_module("earlier_rank.journal")
    monkeypatch.setattr(earlier.switch, "read_identity", switch.read_identity)
    for ranks in itertools.product((earlier, journal), repeat=4):
        received, found = [], []
        for name, rank in zip("abcd", ranks, strict=True):
            events, new = answer("wxyz", join_marks(found), name, rank=rank, describe=describe)
            received.append(json.loads(events[0][5:]))
            found.append(new[0])
        assert [(each["id"], each["created"], each["text"]) for each in received] == [("a", 97, w) for w in "wxyz"]
        assert [each["calls"][0]["id"] for each in received] == ["call-a0", "call-b1", "call-c2", "call-d3"]
        assert found[-1] == marks.END


@pytest.mark.parametrize(
    ("words", "prompt", "reason"), [("wXyz", (1, 2), b"another answer"), ("wxyz", (1,), b"template")]
)
def test_a_replay_that_differs_is_refused(words, prompt, reason):
    events, found = answer(words, b"," + b",".join(answer("wxyz")[1][:2]), prompt=prompt)
    assert (events, found[0].startswith(marks.REFUSE), reason in found[0]) == ([], True, True)


@pytest.mark.parametrize(("finish", "added"), [("abort", []), ("error", [marks.FAIL, marks.FAIL])])
def test_a_failed_answer_has_no_end(finish, added):
    assert answer("wxyz", finish=finish)[1] == answer("wxyz")[1][:-1] + added


@pytest.mark.parametrize("ticket", ["[2]", "[1,5]", "[1,[0,[3]]]", "{", 7])
def test_an_unknown_ticket_is_removed_and_its_guard_stays(ticket):
    body = {marks.ARGUMENTS: {marks.TICKET: ticket, marks.GUARD: {}}}
    assert (journal.take_ticket(body), body) == (None, {marks.ARGUMENTS: {marks.GUARD: {}}})


@pytest.mark.parametrize(
    "fields", [{"n": 2}, {"logprobs": 0}, {"echo": True}, {"prompt": ["a", "b"]}, {"stream": False}]
)
def test_what_cannot_be_replayed_is_not_marked(fields):
    assert not journal.take_ticket({"stream": True, marks.ARGUMENTS: marks.create_ticket(), **fields}).is_marked


@pytest.mark.parametrize(
    ("has_store", "fields", "is_marked"),
    [
        ("0", {"store": True}, True),
        ("1", {"store": False}, True),
        ("1", {}, False),
        ("1", {"store": False, "previous_response_id": "resp_1"}, False),
        ("0", {"tools": [{"type": "function"}, {"type": "custom"}, {"type": "web_search"}]}, True),
        ("0", {"tools": [{"type": "function"}, {"type": "mcp"}]}, False),
        ("0", {"include": ["reasoning.encrypted_content"]}, True),
        ("0", {"include": ["message.output_text.logprobs"]}, False),
    ],
)
def test_which_responses_are_marked(monkeypatch, has_store, fields, is_marked):
    monkeypatch.setenv("VLLM_ENABLE_RESPONSES_API_STORE", has_store)
    body = {"stream": True, marks.ARGUMENTS: marks.create_ticket(), **fields}
    assert journal.take_ticket(body, marks.RESPONSES).is_marked == is_marked


def test_one_api_is_off_until_the_next_start(tmp_path, monkeypatch):
    def list_resumed_apis():
        return [api for api in marks.APIS if journal.take_ticket({marks.ARGUMENTS: marks.create_ticket()}, api)]

    monkeypatch.setattr(switch, "_WORKING_DIR", tmp_path)
    (tmp_path / switch.name_off_file(marks.MESSAGES)).touch()
    assert list_resumed_apis() == [marks.COMPLETIONS, marks.RESPONSES]
    spec = resumption.add_resumption(
        ComponentSpec("r", "rank", Tier.ENGINE, (), {}, tmp_path, tmp_path), "m", {}, tmp_path
    )
    resumption.prepare_resumption(spec, None)
    assert list_resumed_apis() == list(marks.APIS)


DIED = Cause(Reason.START_FAILED, "did not start")


@pytest.mark.parametrize(
    ("marker", "fault", "is_on"),
    [
        (resumption.PROVING_FILE, DIED, True),
        (resumption.PROVING_FILE, replace(DIED, signal=9), True),
        (resumption.PROVING_FILE, None, True),
        (switch.OFF_FILE, DIED, True),
        ("other", replace(DIED, detail="No module named 'yrnode_resumption'"), False),
    ],
)
def test_only_a_death_in_it_keeps_it_off_for_a_day(tmp_path, marker, fault, is_on):
    spec = resumption.add_resumption(
        ComponentSpec("r", "rank", Tier.ENGINE, (), {}, tmp_path, tmp_path), "m", {}, tmp_path
    )
    (tmp_path / marker).write_text("a failed test")
    assert [bool(resumption.prepare_resumption(spec, cause)) for cause in (fault, None)] == [is_on] * 2
    assert (tmp_path / switch.SETTINGS_FILE).exists() == is_on
    resumption.write_package(spec)
    for path in tmp_path.rglob("*"):
        os.utime(path, (0, 0))
    assert resumption.prepare_resumption(spec, None)
    resumption.write_package(spec)
    assert {path.stat().st_mtime for path in tmp_path.rglob("*.py")} == {0}


@pytest.mark.parametrize(
    ("ends", "is_on"),
    [
        (["in the proof"] * 2, False),
        (["in the proof", "after the proof", "in the proof"], True),
        (["in the proof", "killed", "in the proof"], True),
        (["in the proof", "stopped with its group", "in the proof"], False),
    ],
)
def test_only_two_deaths_in_a_row_during_the_proof_turn_it_off(tmp_path, ends, is_on):
    spec = resumption.add_resumption(
        ComponentSpec("r", "rank", Tier.ENGINE, (), {}, tmp_path, tmp_path), "m", {}, tmp_path
    )
    starts = []
    for end in ends:
        if end != "after the proof":
            (tmp_path / resumption.PROVING_FILE).touch()
        fault = {"killed": replace(DIED, signal=9), "stopped with its group": None}.get(end, DIED)
        starts.append(resumption.prepare_resumption(spec, fault))
    assert all(starts[:-1])
    assert bool(starts[-1]) == bool(resumption.prepare_resumption(spec, None)) == is_on
