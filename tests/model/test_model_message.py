"""A message has the same values in both languages, and keeps them through etcd and files."""

import ast
import copy
import json
import re
from dataclasses import replace
from string import Formatter

import pytest

from tests.support.pages import ROOT
from yrnode.model.availability import IntervalCause
from yrnode.model.cause import Cause, Reason, Variant
from yrnode.model.event import Event, EventType
from yrnode.model.group import GroupRecord, GroupState
from yrnode.model.limits import MAX_TEXT_LENGTH, truncate_text
from yrnode.model.message import Message, add_remark, join_messages, localize, place_on_node, to_chinese
from yrnode.model.redaction import Redactor
from yrnode.model.text import shorten_names
from yrnode.model.units import format_time_span
from yrnode.store.codec import decode_as, dump_record, encode, load_record
from yrnode.telemetry.event_file import format_event_line, parse_event

KILLED = Message("was killed by {}", "被 {} 终止", "SIGKILL")
CAUSE = Cause(Reason.KILLED, KILLED, "Error: {0} on which", "worker", "b")


@pytest.mark.parametrize(
    ("message", "english", "chinese"),
    [
        (Message("after {}", "历时 {}", format_time_span(130)), "after 2 min 10 s", "历时 2 分 10 秒"),
        ("a " + KILLED + ".", "a was killed by SIGKILL.", "a 被 SIGKILL 终止."),
        (
            join_messages("; ", ["a on b", "", None, KILLED]),
            "a on b; was killed by SIGKILL",
            "a on b；被 SIGKILL 终止",
        ),
        (add_remark("a", ""), "a", "a"),
        (Message("{0} of {1}", "{1} 的 {0}").format("{1}", "b"), "{1} of b", "b 的 {1}"),
        (shorten_names("abcdefghi"), "a, b, c, d, e, f, g, and 2 more", "a、b、c、d、e、f、g 及另外 2 个"),
        (copy.deepcopy(KILLED), "was killed by SIGKILL", "被 SIGKILL 终止"),
        (CAUSE.describe("worker"), "killed by SIGKILL", "被 SIGKILL 终止"),
        (
            CAUSE.describe_with_detail(),
            "worker on b was killed by SIGKILL (Error: {0} on which)",
            "b 上的 worker 被 SIGKILL 终止（Error: {0} on which）",
        ),
    ],
)
def test_both_forms_of_a_composed_message(message, english, chinese):
    assert (message, to_chinese(message)) == (english, chinese)


def test_a_redaction_a_cut_or_another_text_leaves_no_chinese_form_behind():
    redact = Redactor(["hunter22"])
    assert to_chinese(truncate_text(redact(Message("by {}", "由 {} 执行", "张三")))) == "由 张三 执行"
    assert to_chinese(redact(Message("got {}", "收到{}", "hunter22"))) == "got ***"
    assert to_chinese(truncate_text(Message("a " * MAX_TEXT_LENGTH, "短"))).startswith("a a")
    assert to_chinese(replace(CAUSE, message="exited").message) == "exited"


def test_json_is_localized_only_on_request():
    data = {"parts": {place_on_node("router", "a"): [KILLED, 1, "a on b"]}}
    assert json.dumps(localize(data, "en")) == '{"parts": {"router on a": ["was killed by SIGKILL", 1, "a on b"]}}'
    assert localize(data, "zh") == {"parts": {"a 上的 router": ["被 SIGKILL 终止", 1, "a on b"]}}


def test_messages_survive_etcd_and_files():
    record = GroupRecord(2, GroupState.STOPPING, replace(CAUSE, variant=Variant.SURVIVOR))
    for read in (decode_as(GroupRecord, encode(record)), load_record(GroupRecord, dump_record(record))):
        assert read == record
        assert to_chinese(read.cause.describe()) == "b 上的 worker 被 SIGKILL 终止"
    interval = IntervalCause("killed", "", ("serve", place_on_node("router", "a")))
    assert localize(decode_as(IntervalCause, encode(interval)).affected, "zh") == ["serve", "a 上的 router"]
    event = Event(1, 1.0, "worker", EventType.STOPPING, "killed", KILLED, "\x9b\u202e")
    line = format_event_line(event)
    assert line.decode().rstrip().isprintable()
    assert (parse_event(line), to_chinese(parse_event(line).message)) == (event, "被 SIGKILL 终止")
    assert "message_zh" not in event.to_dict()


@pytest.mark.parametrize("chinese", [{}, {"message_zh": None}, {"message_zh": 5}, {"message_zh": ["a"]}])
def test_a_record_without_a_valid_chinese_form_is_read_in_english(chinese):
    cause = decode_as(Cause, json.dumps({"reason": "exited", "message": "exited", **chinese}).encode())
    assert to_chinese(cause.message) == "exited"


def list_templates():
    """Yield the place, both templates and the number of values of each message in the source."""
    for path in (ROOT / "yrnode").rglob("*.py"):
        source = path.read_text("utf-8")
        for call in ast.walk(ast.parse(source)) if "model.message import" in source else ():
            if isinstance(call, ast.Call) and getattr(call.func, "id", "") == "Message":
                english, chinese, *values = call.args
                assert not isinstance(english, ast.JoinedStr), f"{path}:{call.lineno}: pass the values as arguments"
                if isinstance(english, ast.Constant):
                    yield f"{path}:{call.lineno}", english.value, chinese.value, len(values)


def list_fields(template):
    fields = [field for field in Formatter().parse(template) if field[1] is not None]
    return {(int(name or position), spec, kind) for position, (_, name, spec, kind) in enumerate(fields)}


def test_both_templates_of_each_message_use_all_its_values():
    templates = list(list_templates())
    assert templates
    for place, english, chinese, count in templates:
        assert list_fields(english) == list_fields(chinese), place
        # A message without values may get them from `format`.
        assert not count or {position for position, _, _ in list_fields(english)} == set(range(count)), place
        assert not re.search(r"[一-鿿] ?[,;:()]", chinese), place
