"""In a trial, what the old deployment uses is expected. What its end would not cure is still reported."""

import os
import socket
from dataclasses import replace
from types import SimpleNamespace

import pytest

from tests.programs.preflight.contexts import CLUSTER, create_context, list_severities, write_files
from tests.programs.preflight.test_ascend_versions import A2, tool
from tests.programs.preflight.test_vllm_flags import IDLE, install_package, use_old_kernel
from yrnode.programs.base.preflight.ports import check_ports
from yrnode.programs.datasystem.preflight_memory import check_memory
from yrnode.programs.vllm.preflight.npus import check_npus
from yrnode.programs.vllm.preflight.rank_memory import check_queue_memory
from yrnode.programs.vllm.preflight.vllm_config import check_vllm_config

BUSY = A2.replace("Alarm", "OK")
HIDDEN = "dcmi model initialized failed, because the device is used. ret is -8020"


def compare(check, context):
    """Return the severities without a trial, and with one."""
    return tuple(" ".join(list_severities(check(replace(context, is_trial=on)))) for on in (False, True))


@pytest.mark.parametrize(
    ("script", "ranks", "expected"),
    [
        pytest.param(f"echo '{IDLE.replace('Alarm', 'OK')}'", 1, ("good", "good"), id="idle"),
        pytest.param(f"echo '{BUSY}'", 1, ("warning", "good expected"), id="busy"),
        pytest.param(f"echo '{A2}'", 1, ("warning warning", "warning expected"), id="alarm"),
        pytest.param(f"echo '{BUSY}'", 2, ("blocker warning", "blocker expected"), id="too few"),
        pytest.param(f"echo '{HIDDEN}'; exit 1", 1, ("warning", "expected"), id="another container"),
        pytest.param("echo no driver; exit 1", 1, ("warning", "warning"), id="another error"),
    ],
)
def test_npus(tmp_path, script, ranks, expected):
    tool(tmp_path, "npu-smi", script)
    context = create_context(tmp_path, CLUSTER.replace("n0: 2", f"n0: {ranks}"), path=str(tmp_path), root=tmp_path)
    assert compare(check_npus, context) == expected


@pytest.mark.parametrize("huge", ["false", "true"])
@pytest.mark.parametrize(
    ("free_mb", "total_mb", "expected"),
    [(90, 100, ("good", "good")), (10, 100, ("warning", "expected")), (10, 20, ("blocker", "blocker"))],
)
def test_memory(tmp_path, huge, free_mb, total_mb, expected):
    plain = f"MemTotal: {total_mb * 1024} kB\nMemAvailable: {free_mb * 1024} kB\n"
    pages = f"Hugepagesize: 1024 kB\nHugePages_Total: {total_mb}\nHugePages_Free: {free_mb}\n"
    write_files(tmp_path, {"proc/meminfo": plain + pages})
    context = create_context(tmp_path, CLUSTER.replace("64MB", f"64MB, huge_pages: {huge}"), root=tmp_path)
    assert compare(check_memory, context) == expected


@pytest.mark.parametrize(("total_mb", "in_trial"), [(16384, "expected"), (64, "warning")])
def test_shared_memory(tmp_path, monkeypatch, total_mb, in_trial):
    context = create_context(tmp_path)
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_bavail=10, f_blocks=total_mb, f_frsize=1024**2))
    assert compare(check_queue_memory, context) == ("warning", in_trial)


def test_a_port(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        context = create_context(tmp_path, CLUSTER.replace("64MB", f"64MB, port: {port}"))
        found = compare(lambda each: [f for f in check_ports(each) if f":{port} " in f.message], context)
    assert found == ("blocker", "expected")


def test_vllm_is_not_asked_where_it_could_open_an_idle_npu(tmp_path, monkeypatch):
    use_old_kernel(tmp_path, monkeypatch, 0o666)
    tool(tmp_path, "npu-smi", f"echo '{IDLE}'")
    rank = replace(install_package(tmp_path, "raise ValueError('a wrong flag')"), group="serve")
    context = replace(create_context(tmp_path), specs=[rank])
    assert compare(lambda each: check_vllm_config(each, print), context) == ("blocker", "warning")
