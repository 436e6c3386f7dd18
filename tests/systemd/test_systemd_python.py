"""A real systemd gets the same from yrnode with and without the real systemd-python."""

import contextlib
import sys
from pathlib import Path

import pytest

from tests.support.cluster_file import node_file
from tests.systemd.systemd_host import UNIT, Service

LIBRARY = Path(sys.prefix) / "systemd-python"
pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(not LIBRARY.exists(), reason="needs systemd-python from tests/tools/systemd_python.sh"),
]
CALLS = "/run/library-calls"
WITHOUT_LIBRARY = "import sys; sys.modules['systemd'] = None\n"
WITH_LIBRARY = f"""
import sys
sys.path.insert(0, "{LIBRARY}")
from systemd import daemon, journal

def record_calls(function):
    def call(*arguments):
        function(*arguments)
        with open("{CALLS}", "a") as calls:
            print(arguments, file=calls)
    return call

daemon.notify, journal.sendv = record_calls(daemon.notify), record_calls(journal.sendv)
"""
DAEMON = "from yrnode.cli.main import main; sys.exit(main())"
LOST_RACE = "from yrnode.telemetry import systemd_library; systemd_library._has_room = lambda _: True\n"
"""As if another sender always took the last room."""
FLOOD = """
import json, os, socket, threading
from yrnode.telemetry.log import Journal
from yrnode.telemetry.systemd_library import LIBRARY
from yrnode.telemetry.systemd_notify import send_notification

receiver = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
receiver.bind("\\0stalled")
os.environ["NOTIFY_SOCKET"] = "@stalled"
LIBRARY.load()
log = Journal()
for send in (lambda: log.send({"MESSAGE": "flood"}), lambda: send_notification(STATUS="flood")):
    sent = [send()]
    while sent.count(False) < 20:
        sent.append(send())
    thread = threading.Thread(target=lambda: sent.append(send()))
    thread.start()
    thread.join()
    print(sent[0], sent[-1])
"""


@pytest.fixture(scope="module")
def service():
    with contextlib.closing(Service(node_file(ranks=1))) as service:
        start = f"{sys.executable} /run/daemon.py run --config {service.config}"
        service.drop_in("zz-library", f"ExecStart=\nExecStart={start}\nWatchdogSec=10s")
        yield service


def take_calls(box):
    return box.run("sh", "-c", f"touch {CALLS}; cat {CALLS}; rm {CALLS}")


@contextlib.contextmanager
def stalled_journal(box):
    pid = box.systemctl("show", "systemd-journald", "-P", "MainPID")
    assert int(pid) > 1
    box.run("kill", "-STOP", pid)
    try:
        yield
    finally:
        box.run("kill", "-CONT", pid)
        box.run("journalctl", "--sync")


def wait_for_watchdog(service):
    before = service.box.show("WatchdogTimestampMonotonic")
    service.wait("a reset of the watchdog", lambda: service.box.show("WatchdogTimestampMonotonic") != before)


def observe_daemon(service, prelude):
    """Start and stop it, and return the journal's record of one event."""
    box = service.box
    box.write("/run/daemon.py", prelude + DAEMON)
    box.systemctl("start", UNIT)
    main = service.main()
    assert box.show("ActiveState") == "active"
    service.wait("the status", lambda: box.show("StatusText") == "ready: etcd, rank/serve/0")
    wait_for_watchdog(service)
    (record,) = box.journal(f"_PID={main}", "YRNODE_TARGET=rank/serve/0", "YRNODE_TYPE=ready")
    assert record.pop("MESSAGE").startswith("rank/serve/0 ready")
    assert record.pop("YRNODE_INSTANCE") == service.component("rank/serve/0")["instance"]
    assert int(record.pop("YRNODE_GENERATION")) > 0

    with stalled_journal(box):
        box.run(sys.executable, "-c", FLOOD)
        rank = service.pids()["rank/serve/0"]
        box.run("kill", "-KILL", str(rank))
        service.wait("a new rank", lambda: service.pids().get("rank/serve/0") not in (rank, None))
        wait_for_watchdog(service)
    assert service.main() == main
    box.systemctl("stop", UNIT)
    assert box.show("Result") == "success"
    return {name: value for name, value in record.items() if name == "_TRANSPORT" or not name.startswith("_")}


def test_readiness_watchdog_and_journal_fields_are_the_same(service):
    take_calls(service.box)
    own = observe_daemon(service, WITHOUT_LIBRARY)
    assert own.items() >= {"_TRANSPORT": "journal", "PRIORITY": "6", "SYSLOG_IDENTIFIER": "yrnode"}.items()
    assert observe_daemon(service, WITH_LIBRARY) == own
    calls = take_calls(service.box)
    assert [text for text in ("READY=1", "WATCHDOG=1", "STOPPING=1", "YRNODE_TYPE=ready") if text not in calls] == []


@pytest.mark.parametrize(
    "prelude", [WITHOUT_LIBRARY, WITH_LIBRARY, WITH_LIBRARY + LOST_RACE], ids=["own code", "library", "lost race"]
)
def test_receivers_that_do_not_read_block_nothing(service, prelude):
    with stalled_journal(service.box):
        assert service.box.run(sys.executable, "-c", prelude + FLOOD).splitlines() == ["True False"] * 2
    calls = take_calls(service.box)
    assert ("MESSAGE=flood" in calls) == ("STATUS=flood" in calls) == (prelude != WITHOUT_LIBRARY)
