"""Which job of systemd a SIGTERM belongs to, with listings of systemd 252 and a failing systemctl."""

import os

import pytest

from yrnode.process import systemd_job
from yrnode.process.systemd_job import SystemdUnit, find_own_unit, get_unit_job, parse_job_type, parse_unit_name

UNIT = "yrnode.service"


@pytest.mark.parametrize(
    ("listing", "job"),
    [
        ("109 yrnode.service restart running\n", "restart"),
        ("293 yrnode.service stop running\n", "stop"),
        ("340 yrnode.service start running\n", "start"),
        ("341 yrnode.service try-restart waiting\n", "try-restart"),
        ("", None),
        ("No jobs running.\n", None),
        ("77 other.service stop running\n", None),
        # At a shutdown there are many jobs.
        (
            "612 shutdown.target start waiting\n600 yrnode.service stop running\n601 tmp.mount stop waiting\n",
            "stop",
        ),
        # A unit whose name ends in the same way, and an instance of a template.
        ("5 my-yrnode.service stop running\n6 yrnode@a.service stop running\n", None),
        # With the legend, in case that an older systemctl prints it anyway.
        ("JOB UNIT           TYPE    STATE\n109 yrnode.service restart running\n\n1 jobs listed.\n", "restart"),
        ("x yrnode.service stop running\n", None),
        ("109 yrnode.service\n", None),
    ],
)
def test_the_job_type_is_read_from_the_listing(listing, job):
    assert parse_job_type(listing, UNIT) == job


@pytest.mark.parametrize(
    ("cgroup", "unit"),
    [
        ("0::/system.slice/yrnode.service\n", SystemdUnit(UNIT)),
        ("0::/system.slice/yrnode.service/supervisor\n", SystemdUnit(UNIT)),
        ("0::/system.slice/system-yrnode.slice/yrnode@a.service\n", SystemdUnit("yrnode@a.service")),
        ("9:name=systemd:/\n8:pids:/\n0::/system.slice/yrnode.service\n", SystemdUnit(UNIT)),
        # Only version 1.
        ("4:memory:/system.slice/yrnode.service\n1:name=systemd:/system.slice/yrnode.service\n", SystemdUnit(UNIT)),
        (
            "0::/user.slice/user-1000.slice/user@1000.service/app.slice/yrnode.service\n",
            SystemdUnit(UNIT, user_manager=True),
        ),
        ("0::/user.slice/user-1000.slice/user@1000.service/init.scope\n", None),
        ("0::/user.slice/user-0.slice/session-3.scope\n", None),
        ("0::/\n", None),
        ("", None),
    ],
)
def test_the_unit_is_read_from_the_control_group(cgroup, unit):
    assert parse_unit_name(cgroup) == unit


@pytest.mark.parametrize(
    ("environ", "ppid", "ours"),
    [
        ({"INVOCATION_ID": "1", "SYSTEMD_EXEC_PID": "77"}, 1, True),
        # A shell inside a service has both, but another pid.
        ({"INVOCATION_ID": "1", "SYSTEMD_EXEC_PID": "76"}, 1, False),
        ({"INVOCATION_ID": "1"}, 1, True),
        ({"INVOCATION_ID": "1"}, 76, False),
        # The first process of a container.
        ({}, 1, False),
        ({"INVOCATION_ID": ""}, 1, False),
    ],
)
def test_only_a_process_that_systemd_started_has_a_unit(environ, ppid, ours, tmp_path, monkeypatch):
    monkeypatch.setattr(os, "getpid", lambda: 77)
    monkeypatch.setattr(os, "getppid", lambda: ppid)
    monkeypatch.setattr(systemd_job, "CGROUP_FILE", tmp_path / "cgroup")
    (tmp_path / "cgroup").write_text("0::/system.slice/yrnode.service\n")
    assert find_own_unit(environ) == (SystemdUnit(UNIT) if ours else None)


def test_this_process_has_no_unit():
    assert find_own_unit() is None


@pytest.fixture
def systemctl(tmp_path, monkeypatch):
    def write(script: str) -> None:
        path = tmp_path / "systemctl"
        path.write_text(f"#!/bin/sh\n{script}\n")
        path.chmod(0o755)
        monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")

    return write


def test_systemctl_prints_plain_lines(systemctl):
    systemctl('[ "$*" = "list-jobs --no-legend --plain --full" ] && echo "7 yrnode.service stop running"')
    assert get_unit_job(SystemdUnit(UNIT)) == "stop"
    assert get_unit_job(SystemdUnit(UNIT, user_manager=True)) is None


def test_a_user_unit_has_its_job_in_the_users_manager(systemctl):
    systemctl('[ "$1" = --user ] && echo "7 yrnode.service restart running"')
    assert get_unit_job(SystemdUnit(UNIT, user_manager=True)) == "restart"


@pytest.mark.parametrize("script", ["exit 1", "printf '\\377\\376 x y z'", "kill -9 $$", "exec sleep 600"])
def test_a_failing_or_hanging_systemctl_reports_no_job(systemctl, script):
    systemctl(script)
    assert get_unit_job(SystemdUnit(UNIT), timeout_s=0.5) is None


def test_without_systemctl_there_is_no_job(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    assert get_unit_job(SystemdUnit(UNIT)) is None
