"""The logical numbers of NPUs, their error codes and their links, on hosts whose physical numbers differ."""

from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest

from tests.programs.preflight.contexts import create_context, list_severities, write_files
from tests.programs.preflight.test_ascend_versions import A5, TWO, tool
from yrnode.deploy.containers import host_driver
from yrnode.node.reporting.system_details import read_npu_faults
from yrnode.programs.vllm.lifecycle.group_members import _read_devices
from yrnode.programs.vllm.preflight import npus
from yrnode.programs.vllm.preflight.npu_smi import parse_npu_info

FAULT = "Health Status : Alarm\n  Error Code   : 80E01801\n  Error Information : multi-bit  ECC error"


def format_table(numbers, healths=None):
    """Return the table of an A3, whose cards have two chips."""
    rows = ["| NPU Name | Health | Power(W) |"]
    for number in numbers:
        rows.append(f"| {number // 2} Ascend910 | {(healths or {}).get(number, 'OK')} | 91.0 |")
        rows.append(f"| {number % 2} {number} | 0000:C1:00.0 | 3400 / 65536 |")
    return "\n".join([*rows, "| NPU Chip | Process id |"])


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Install the device files and the tools. Only chip 1 of card 6 has an error code."""
    monkeypatch.setattr(npus, "Driver", partial(create_driver_below, tmp_path, npus.Driver))

    def install(files, table, fault=f"echo '{FAULT}'", down=()):
        write_files(tmp_path, {f"dev/davinci{number}": "" for number in files})
        cases = f"info) echo '{table}';; 'info -t health -i 6 -c 1') {fault};;"
        tool(tmp_path / "bin", "npu-smi", f'case "$*" in {cases} esac')
        cases = "".join(f"{number}) echo link status: DOWN;; " for number in down)
        tool(tmp_path / "bin", "hccn_tool", f'case "$2" in {cases} *) echo link status: UP;; esac')
        return create_context(tmp_path, TWO, root=tmp_path, path=str(tmp_path / "bin"))

    return install


def create_driver_below(root, driver_type, env, report=None, _root=None):
    return driver_type(env, report, root)


@pytest.mark.parametrize(
    ("shown", "files", "expected"),
    [
        pytest.param([0, 1, 3, 4], [0, 1, 3, 4], {0: 0, 1: 1, 2: 3, 3: 4}, id="booted without one"),
        pytest.param([12, 13], [12, 13], {0: 12, 1: 13}, id="container"),
        pytest.param([12, 14], [12, 13, 14], {0: 12, 2: 14}, id="one has vanished"),
        pytest.param([12, 13], [], {12: 12, 13: 13}, id="no files"),
        pytest.param([12, 13], [0, 1, 2], {12: 12, 13: 13}, id="other files"),
    ],
)
def test_logical_numbers_count_the_device_files(shown, files, expected):
    found = parse_npu_info(format_table(shown), files)
    assert {number: device.shown_number for number, device in found.items()} == expected


def test_the_numbers_of_an_ascend_950_are_already_logical():
    assert list(parse_npu_info(A5, [0, 5])) == [0, 5]


def test_a_host_with_a_gap_has_no_missing_device(install):
    assert list_severities(npus.check_npus(install([0, 1, 3, 4], format_table([0, 1, 3, 4])))) == ["good"]


def test_a_vanished_npu_is_named_by_its_logical_number(install):
    (found,) = npus.check_npus(install(range(12, 16), format_table([12, 14, 15])))
    assert found.message == "the NPUs 12, 14, 15 of npu-smi are the devices 0, 2, 3, not 1"
    assert (found.severity, found.devices, found.may_fail_start) == ("warning", (1,), True)


@pytest.mark.parametrize(
    ("fault", "code"),
    [
        (f"echo '{FAULT}'", " (80E01801: multi-bit ECC error)"),
        ("echo 'Error Code : NA'; echo 'Error Information :'; echo 'Chip ID : 1'", ""),
        ("echo 'unknown option'; exit 1", ""),
    ],
)
def test_an_alarm_needs_an_operator_and_shows_its_code(install, fault, code):
    (found,) = npus.check_npus(install(range(12, 16), format_table(range(12, 16), {13: "Alarm"}), fault))
    assert found.message == f"device 1 (13 in npu-smi) is Alarm{code}"
    assert (found.severity, found.is_critical, found.blocks_start) == ("warning", True, False)


def test_the_report_for_a_temporary_container_has_the_code(install, tmp_path, monkeypatch):
    context = install(range(12, 16), format_table(range(12, 16), {13: "Alarm"}))
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    report = host_driver.read_driver(SimpleNamespace(call=lambda function, *arguments: function(*arguments)))
    (found,) = npus.check_npus(replace(context, driver=replace(report, devices=[12, 13, 14, 15])))
    assert "80E01801" in found.message


def test_the_wait_for_memory_reads_the_npus_of_the_rank(install, tmp_path):
    install([12, 13], format_table([12, 13]))
    assert _read_devices({"PATH": str(tmp_path / "bin")})[1].shown_number == 13


def test_links_and_addresses_are_read_by_physical_number(install, tmp_path):
    context = install(range(12, 16), format_table(range(12, 16)), down=[14])
    (found,) = npus.check_npu_links(context)
    assert (found.devices, "-i 14 -link" in found.advice) == ((2,), True)
    tool(tmp_path / "bin", "hccn_tool", "echo ipaddr:192.0.2.$2")
    write_files(tmp_path, {"etc/hccn.conf": "address_0=192.0.2.9\naddress_12=192.0.2.12"})
    assert list_severities(npus.check_npu_addresses(context)) == ["good"]


@pytest.mark.parametrize(("table", "severity"), [(A5, "not here"), (format_table(range(4)), "warning")])
def test_only_an_ascend_950_may_reject_the_link_command(install, tmp_path, table, severity):
    context = install(range(4), table)
    tool(tmp_path / "bin", "hccn_tool", "echo missing argument; exit 1")
    assert list_severities(npus.check_npu_links(context)) == [severity]


@pytest.mark.parametrize(
    ("health", "down", "finding", "is_blamed"),
    [
        ("OK", [12, 13], "", False),
        ("OK", [13], "link DOWN", True),
        ("Warning", [], "health Warning (80E01801: multi-bit ECC error)", False),
        ("Alarm", [12, 13], "health Alarm (80E01801: multi-bit ECC error)", True),
    ],
)
def test_which_npu_is_blamed_after_a_failure(install, tmp_path, health, down, finding, is_blamed):
    install([12, 13], format_table([12, 13], {13: health}), down=down)
    faults, broken = read_npu_faults([0, 1], {"PATH": str(tmp_path / "bin")})
    assert faults == ({1: f"{finding}, physical number 13"} if finding else {})
    assert broken == ({1} if is_blamed else set())
