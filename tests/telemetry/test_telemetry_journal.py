"""Records in the journal's native protocol, on a real datagram socket."""

import os
import socket

import pytest

from tests.support.waiting import scale
from yrnode.model.cause import Cause, Reason
from yrnode.model.event import EventType
from yrnode.telemetry.events import EventLog, build_journal_fields
from yrnode.telemetry.log import Journal, encode_journal_record


def decode(data: bytes) -> dict[str, str]:
    """Decode a record by the protocol's documentation, independent of the encoder."""
    fields = {}
    while data:
        name, _, rest = data.partition(b"\n")
        if b"=" in name:
            key, _, value = name.partition(b"=")
            data = rest
        else:
            key, size = name, int.from_bytes(rest[:8], "little")
            value, end, data = rest[8 : 8 + size], rest[8 + size : 9 + size], rest[9 + size :]
            assert end == b"\n"
        fields[key.decode()] = value.decode()
    return fields


@pytest.fixture
def journal(tmp_path):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as s:
        s.bind(str(tmp_path / "journal"))
        s.settimeout(scale(5))
        yield s


@pytest.mark.parametrize("value", ["", "plain", "a=b", "two\nlines", "\n", "ends\n", "ä\nö", "x" * 5000])
def test_every_value_is_transmitted_unchanged(value):
    record = {"MESSAGE": value, "PRIORITY": "6"}
    assert decode(encode_journal_record(record)) == record


def test_known_records_are_encoded_as_documented():
    assert encode_journal_record({"A": "1", "B": "x\ny"}) == b"A=1\nB\n\x03\0\0\0\0\0\0\0x\ny\n"
    assert encode_journal_record({"A": "\udcff"}) == b"A=\\udcff\n"


def test_a_record_is_sent(journal):
    sender = Journal(journal.getsockname())
    assert sender.send({"MESSAGE": "hello"})
    assert decode(journal.recv(10000)) == {"MESSAGE": "hello"}
    sender.close()


def test_records_are_sent_again_after_a_restart_of_the_journal(tmp_path):
    path = str(tmp_path / "journal")
    sender = Journal(path)
    assert not sender.send({"MESSAGE": "dropped"})
    for _ in range(2):
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as s:
            s.bind(path)
            # The first record after a restart may find that the old socket is closed.
            assert sender.send({"MESSAGE": "again"}) or sender.send({"MESSAGE": "again"})
            s.settimeout(scale(5))
            assert decode(s.recv(1000)) == {"MESSAGE": "again"}
        os.unlink(path)
        assert not sender.send({"MESSAGE": "dropped"})


def test_a_journal_that_does_not_read_blocks_nothing(journal):
    sender = Journal(journal.getsockname())
    sent = [sender.send({"MESSAGE": "x" * 1000}) for _ in range(2000)]
    assert sent[0]
    assert not sent[-1]
    sender.close()


def test_an_event_has_fields_to_filter_by():
    events = EventLog(None)
    event = events.emit("worker", EventType.STOPPING, Cause(Reason.EXITED, "exited"), instance="ab12", generation=3)
    assert build_journal_fields(event) == {
        "YRNODE_TARGET": "worker",
        "YRNODE_TYPE": "stopping",
        "YRNODE_REASON": "exited",
        "YRNODE_INSTANCE": "ab12",
        "YRNODE_GENERATION": "3",
    }
    event = events.emit("yrnode", EventType.SHUTTING_DOWN, Cause(Reason.SHUTDOWN, "requested"))
    assert list(build_journal_fields(event)) == ["YRNODE_TARGET", "YRNODE_TYPE", "YRNODE_REASON"]


SCRIPT = """
import logging, sys
from yrnode.model.cause import Cause, Reason
from yrnode.model.event import EventType
from yrnode.telemetry.events import EventLog
from yrnode.telemetry.log import configure_logging
configure_logging(journal_socket=sys.argv[1])
cause = Cause(Reason.EXITED, "two\\nlines", "rc 3")
EventLog(None).emit("worker", EventType.STOPPING, cause, instance="ab12", generation=3)
logging.getLogger("yrnode.x").error("plain")
"""


def test_log_records_go_to_the_journal_and_not_also_to_stderr(journal, run_in_journal):
    assert run_in_journal(SCRIPT, journal.getsockname()) == []
    event, plain = decode(journal.recv(10000)), decode(journal.recv(10000))
    message = event.pop("MESSAGE")
    assert message.startswith("worker stopping")
    assert "two\\nlines" in message
    assert event == {
        "PRIORITY": "4",
        "SYSLOG_IDENTIFIER": "yrnode",
        "YRNODE_TARGET": "worker",
        "YRNODE_TYPE": "stopping",
        "YRNODE_REASON": "exited",
        "YRNODE_INSTANCE": "ab12",
        "YRNODE_GENERATION": "3",
    }
    assert plain == {"MESSAGE": "plain", "PRIORITY": "3", "SYSLOG_IDENTIFIER": "yrnode"}


def test_records_that_the_journal_does_not_accept_go_to_stderr_with_their_priority(tmp_path, run_in_journal):
    event, plain = run_in_journal(SCRIPT, str(tmp_path / "none"))
    assert event.startswith("<4>worker stopping")
    assert plain == "<3>plain"
