"""Notifications for systemd, on a real datagram socket."""

import os
import socket
import time

import pytest

from tests.support.waiting import scale
from yrnode.telemetry.systemd_notify import SystemdNotifier, get_watchdog_s, send_notification


@pytest.fixture
def systemd(tmp_path, monkeypatch):
    """Returns the notifications since the last call."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as s:
        s.bind(str(tmp_path / "notify"))
        s.setblocking(False)
        monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))

        def read() -> list[dict[str, str]]:
            notifications = []
            while True:
                try:
                    lines = s.recv(4096).decode().split("\n")
                except BlockingIOError:
                    return notifications
                notifications.append(dict(line.split("=", 1) for line in lines))

        yield read


def test_ready_is_sent_once_after_the_first_reconcile(systemd):
    notifier = SystemdNotifier()
    assert not notifier.send_changes(0, "starting")
    assert systemd() == [{"STATUS": "starting"}]
    assert notifier.send_changes(1, "starting")
    assert systemd() == [{"READY": "1", "WATCHDOG": "1"}]
    assert notifier.send_changes(2, "running")
    assert systemd() == [{"WATCHDOG": "1", "STATUS": "running"}]


def test_the_watchdog_is_reset_only_after_a_reconcile(systemd):
    notifier = SystemdNotifier()
    notifier.send_changes(5, "running")
    systemd()
    for _ in range(3):
        notifier.send_changes(5, "running")
    assert systemd() == []
    notifier.send_changes(5, "waiting")
    assert systemd() == [{"STATUS": "waiting"}]


def test_a_shutdown_extends_its_timeout_after_each_reconcile(systemd):
    notifier = SystemdNotifier()
    notifier.send_changes(1, "running")
    systemd()
    notifier.send_changes(2, "stopping", 90.0)
    assert systemd() == [
        {"WATCHDOG": "1", "STATUS": "stopping", "STOPPING": "1", "EXTEND_TIMEOUT_USEC": "90000000"}
    ]  # fmt: skip
    notifier.send_changes(3, "stopping", 89.5)
    assert systemd() == [{"WATCHDOG": "1", "EXTEND_TIMEOUT_USEC": "89500000"}]
    notifier.send_changes(3, "stopping", 89.0)
    assert systemd() == []
    # Once the time is over, it is not extended.
    notifier.send_changes(4, "stopping", 0.0)
    assert systemd() == [{"WATCHDOG": "1"}]


def test_a_notification_that_could_not_be_sent_is_sent_again(systemd, monkeypatch):
    notifier = SystemdNotifier()
    address = os.environ["NOTIFY_SOCKET"]
    monkeypatch.setenv("NOTIFY_SOCKET", address + ".away")
    assert not notifier.send_changes(1, "running")
    monkeypatch.setenv("NOTIFY_SOCKET", address)
    assert notifier.send_changes(1, "running")
    assert systemd() == [{"READY": "1", "WATCHDOG": "1", "STATUS": "running"}]


def test_a_long_status_is_truncated(systemd):
    SystemdNotifier().send_changes(0, "x" * 1000)
    (notification,) = systemd()
    assert notification["STATUS"] == "x" * 300 + "…"


def test_a_systemd_that_does_not_read_blocks_nothing(systemd):
    sent = [send_notification(STATUS="x" * 1000) for _ in range(500)]
    assert sent[0]
    assert not sent[-1]
    assert systemd()


@pytest.mark.parametrize("kind", ["path", "abstract"])
def test_both_kinds_of_socket_addresses_work(tmp_path, monkeypatch, kind):
    name = str(tmp_path / "n.sock") if kind == "path" else f"\0yrnode-test-{os.getpid()}-{time.monotonic_ns()}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as s:
        s.bind(name)
        s.settimeout(scale(5))
        monkeypatch.setenv("NOTIFY_SOCKET", name.replace("\0", "@"))
        assert send_notification(READY="1", STATUS="two\nlines")
        assert s.recv(1000) == b"READY=1\nSTATUS=two lines"


def test_nothing_is_sent_without_systemd(tmp_path, monkeypatch):
    monkeypatch.delenv("NOTIFY_SOCKET", raising=False)
    assert send_notification(READY="1") is False
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "none"))
    assert send_notification(WATCHDOG="1") is False
    monkeypatch.setenv("NOTIFY_SOCKET", "vsock:2:1234")
    assert send_notification(STOPPING="1") is False


@pytest.mark.parametrize(
    ("usec", "pid", "seconds"),
    [
        (None, None, None),
        ("2500000", None, 2.5),
        ("2500000", "own", 2.5),
        ("2500000", "1", None),
        ("x", None, None),
        ("0", None, None),
    ],
)
def test_the_watchdog_interval_is_that_of_this_process(monkeypatch, usec, pid, seconds):
    for name, value in (("WATCHDOG_USEC", usec), ("WATCHDOG_PID", str(os.getpid()) if pid == "own" else pid)):
        monkeypatch.delenv(name, raising=False)
        if value is not None:
            monkeypatch.setenv(name, value)
    assert get_watchdog_s() == seconds
