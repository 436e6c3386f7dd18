"""Output of Ascend's tools and files in the formats of the public documents. Not tested on a real NPU."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

import pytest

from tests.programs.preflight.contexts import CLUSTER, create_context, list_severities, list_start_faults, write_files
from yrnode.programs import specs
from yrnode.programs.base.preflight.command import CommandResult
from yrnode.programs.vllm.preflight import ascend_versions, npus
from yrnode.programs.vllm.preflight.npu_smi import parse_npu_info

HEAD = """+------------------------------------------------------------------------------------------------+
| npu-smi 25.2.3                   Version: 25.2.3                                               |
+---------------------------+---------------+----------------------------------------------------+
| NPU   Name                | Health        | Power(W)    Temp(C)           Hugepages-Usage(page)|
"""
RULE = "+===========================+===============+====================================================+\n"
USERS = """+---------------------------+---------------+----------------------------------------------------+
| NPU     Chip              | Process id    | Process name             | Process memory(MB)      |
"""
A2 = (
    HEAD
    + "| Chip                      | Bus-Id        | AICore(%)   Memory-Usage(MB)  HBM-Usage(MB)        |\n"
    + RULE
    + """| 0     910B3               | OK            | 93.6        40                0    / 0             |
| 0                         | 0000:C1:00.0  | 0           0    / 0          3162 / 65536         |
"""
    + RULE
    + """| 1     910B3               | Alarm         | 91.8        41                0    / 0             |
| 0                         | 0000:01:00.0  | 0           0    / 0          61201/ 65536         |
"""
    + RULE
    + USERS
    + RULE
    + "| No running processes found in NPU 0                                                            |\n"
    + RULE
    + "| 1       0                 | 20480         | VLLMWorker_TP            | 58039                   |\n"
    + RULE
)
IDLE = A2.partition(USERS)[0].replace("61201", "3162").replace("Alarm", "OK") + USERS
A3 = (
    HEAD
    + "| Chip  Phy-ID              | Bus-Id        | AICore(%)   Memory-Usage(MB)  HBM-Usage(MB)        |\n"
    + RULE
    + """| 0     Ascend910           | OK            | 166.9       38                0    / 0             |
| 0     0                   | 0000:9D:00.0  | 0           0    / 0          3143 / 65536         |
+------------------------------------------------------------------------------------------------+
| 0     Ascend910           | OK            | -           37                0    / 0             |
| 1     1                   | 0000:9F:00.0  | 0           0    / 0          2887 / 65536         |
"""
    + RULE
    + """| 1     Ascend910           | OK            | 162.1       37                0    / 0             |
| 0     2                   | 0000:99:00.0  | 0           0    / 0          3130 / 65536         |
+------------------------------------------------------------------------------------------------+
| 1     Ascend910           | Warning       | -           37                0    / 0             |
| 1     3                   | 0000:9B:00.0  | 0           0    / 0          62498/ 65536         |
"""
    + RULE
    + USERS
    + RULE
    + "| 1       1                 | 845053        | python                   | 59656                   |\n"
    + RULE
)


def test_a_card_with_one_chip_is_a_device() -> None:
    found = parse_npu_info(A2)
    assert [(d.number, d.name, d.health, d.used_mb, d.total_mb) for d in found.values()] == [
        (0, "910B3", "OK", 3162, 65536),
        (1, "910B3", "Alarm", 61201, 65536),
    ]
    assert [d.processes for d in found.values()] == [(), ("VLLMWorker_TP (pid 20480)",)]


def test_a_card_with_two_chips_is_two_devices() -> None:
    found = parse_npu_info(A3)
    assert [(n, d.card, d.chip, d.health) for n, d in found.items()] == [
        (0, 0, 0, "OK"),
        (1, 0, 1, "OK"),
        (2, 1, 0, "OK"),
        (3, 1, 1, "Warning"),
    ]
    assert [d.processes for d in found.values()] == [(), (), (), ("python (pid 845053)",)]


A5 = """
| NPU ID | Name        | Health       | Power(W)    Temp(C)          Hugepages-Usage(page) |
|        |             | Bus-Id       | NPU Util(%) Memory-Usage(MB) HBM-Usage(MB)         |
+========+=============+==============+====================================================+
| 0      | Ascend950PR | OK           | 200.0       50               0     / 0             |
|        |             | 0000:01:00.0 | 0           0    / 0         5000  / 131072        |
+========+=============+==============+====================================================+
| 5      | Ascend950PR | Alarm        | 400.0       70               0     / 0             |
|        |             | NA           | 90          0    / 0         120000/ 131072        |
+======================+==============+====================================================+
| NPU ID               | Process id   | Process name | Process memory(MB)                  |
| No running processes found in NPU 0                                                      |
| 5                    | 77           | VLLMWorker   | 115000                              |
"""


def test_a_table_without_chip_numbers() -> None:
    found = [(n, d.name, d.health, d.used_mb, d.total_mb, d.processes) for n, d in parse_npu_info(A5).items()]
    assert found == [
        (0, "Ascend950PR", "OK", 5000, 131072, ()),
        (5, "Ascend950PR", "Alarm", 120000, 131072, ("VLLMWorker (pid 77)",)),
    ]


@pytest.mark.parametrize(
    "table",
    [
        "| NPU Chip | Process id | Process name | Memory | Process id in container |\n| 1 1 | 8 | a b | 5 | 9 |",
        "| NPU Chip |Process id in container|Process name|Process id|\n| 1 1 | NA | a b | 8 |",
    ],
)
def test_the_columns_of_processes_are_found_by_their_titles(table: str) -> None:
    found = parse_npu_info(A3.partition(USERS)[0] + table)
    assert [d.processes for d in found.values()] == [(), (), (), ("a b (pid 8)",)]


@pytest.mark.parametrize(
    "text", ["", "dcmi module initialize failed. ret is -8005", HEAD, A3.replace("|", "!"), "\n|||\n"]
)
def test_other_output_has_no_devices(text: str) -> None:
    assert parse_npu_info(text) == {}


def evaluate(text: str, devices: dict[int, float], *, node_running: bool = False) -> list[tuple[str, str]]:
    return [(f.severity.value, f.message) for f in npus.evaluate_npus(CommandResult(text), devices, node_running)]


def test_missing_unhealthy_and_busy_devices() -> None:
    assert evaluate(A3, {0: 0.9, 1: 0.9}) == [("good", "2 devices (Ascend910), healthy, their memory free")]
    assert evaluate(A3, {2: 0.9, 3: 0.9}) == [
        ("warning", "device 3 is Warning"),
        ("warning", "device 3: 62498 of 65536 MB used by python (pid 845053)"),
    ]
    # Used by this node's own ranks.
    assert evaluate(A3, {3: 0.9}, node_running=True) == [("warning", "device 3 is Warning")]
    # A device that only the worker uses needs no free memory.
    assert evaluate(A3, {3: 0.0}) == [("warning", "device 3 is Warning")]
    assert evaluate(A2, {0: 0.9, 7: 0.9}) == [("warning", "npu-smi shows devices 0, 1, not 7")]
    assert evaluate(A2, {0: 0.9, 6: 0.9, 7: 0.9}) == [("blocker", "npu-smi shows devices 0, 1, not 6, 7")]
    assert evaluate(A2, {1: 0.0}) == [("warning", "device 1 is Alarm")]
    # The driver's own memory is no obstacle, but that of a small process is.
    assert evaluate(A2, {0: 0.95})[0][0] == evaluate(A2, {0: 1.0})[0][0] == "good"
    assert evaluate(A2.replace("3162 /", "12000/"), {0: 0.95})[0][0] == "warning"
    (found,) = npus.evaluate_npus(CommandResult("", "exit code 255: no device"), {0: 0.9}, False)
    assert (found.severity, found.message) == ("warning", "npu-smi info: exit code 255: no device")


@pytest.mark.parametrize(
    ("answer", "verdict", "words"),
    [
        (CommandResult("link status: UP\n"), "good", "1 links up"),
        (CommandResult("link status: DOWN\n"), "warning", "device 4: DOWN"),
        (CommandResult("", "exit code 1: hccn tool is busy"), "warning", "device 4: exit code 1: hccn tool is busy"),
        (CommandResult("what?"), "warning", "device 4: unknown output: what?"),
    ],
)
def test_the_links_of_npus(answer: CommandResult, verdict: str, words: str) -> None:
    found = npus.evaluate_npu_links({4: answer}, {4: 4})
    assert (found.severity, found.message) == (verdict, words)


TOOLKIT = """package_name=Ascend-cann-toolkit
version={}
innerversion=V100R001C23SPC001B231
compatible_version=[V100R001C15],[V100R001C18]
arch=aarch64
os=linux
path=/usr/local/Ascend/cann-8.5.0/aarch64-linux
"""
CFG = """# version: 1.0
runtime_running_version=[7.7.0.1.231:8.2.RC1]
toolkit_running_version=[7.8.0.2.212:8.5.0]
toolkit_upgrade_version=[7.8.0.2.212:8.5.0]
"""
DRIVER = """Version={}
ascendhal_version=7.35.23
aicpu_version=1.0
Innerversion=V100R001C23SPC006B220
compatible_version_fw=[7.0.0,7.7.99]
package_version=25.2.3
"""


def test_versions_in_the_files_of_installers() -> None:
    assert ascend_versions.parse_toolkit_version(TOOLKIT.format("8.3.RC1")) == "8.3.RC1"
    assert ascend_versions.parse_cfg_version(CFG) == "8.5.0"
    assert ascend_versions.parse_cfg_version("runtime_running_version=[7.7.0.1.231:8.2.RC1]\n") == "8.2.RC1"
    assert ascend_versions.parse_driver_version(DRIVER.format("25.5.0")) == "25.5.0"
    assert ascend_versions.parse_driver_version("package_version=25.2.3\n") == "25.2.3"
    for read in (
        ascend_versions.parse_toolkit_version,
        ascend_versions.parse_cfg_version,
        ascend_versions.parse_driver_version,
    ):
        assert read("") == read("\x00\n= =\n# version=1\n") == ""


@pytest.mark.parametrize(
    ("version", "npu", "verdict"),
    [
        ("8.5.0", True, "good"),
        ("8.3.RC1", True, "warning"),
        ("8.3.RC1", False, "not here"),
        ("", True, "warning"),
        ("", False, "not here"),
        ("C99", True, "warning"),
    ],
)
def test_the_version_of_cann(version: str, npu: bool, verdict: str) -> None:
    found = ascend_versions.evaluate_cann(version, npu)
    assert found.severity == verdict
    assert (verdict == "not here") or "unverified on hardware" in found.needed


@pytest.mark.parametrize(
    ("version", "h2d", "verdict"),
    [
        ("25.2.3", False, "good"),
        ("25.2.3", True, "warning"),
        ("25.5.0", True, "good"),
        ("25.0.rc1", False, "warning"),
    ],
)
def test_the_version_of_the_driver(version: str, h2d: bool, verdict: str) -> None:
    assert ascend_versions.evaluate_driver(version, True, h2d).severity == verdict


def test_cann_is_found_in_several_places(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(npus, "TOOL_PATH", "/nowhere")
    assert list_severities(ascend_versions.check_ascend_versions(create_context(tmp_path, root=tmp_path))) == [
        "not here",
        "not here",
    ]
    home = tmp_path / "usr/local/Ascend"
    latest = home / "ascend-toolkit/latest" / f"{os.uname().machine}-linux"
    latest.mkdir(parents=True)
    (latest / "ascend_toolkit_install.info").write_text(TOOLKIT.format("8.2.RC1"))
    (home / "driver").mkdir()
    (home / "driver/version.info").write_text(DRIVER.format("25.2.3"))
    (tmp_path / "dev").mkdir()
    (tmp_path / "dev/davinci0").write_text("")
    found = ascend_versions.check_ascend_versions(create_context(tmp_path, root=tmp_path))
    assert [(f.severity.value, f.message) for f in found] == [("warning", "8.2.RC1"), ("good", "25.2.3")]
    # The newer location is preferred, and the environment overrides both.
    (home / "cann").mkdir()
    (home / "cann/version.cfg").write_text(CFG)
    assert ascend_versions.read_ascend_versions(tmp_path, {})["CANN"] == "8.5.0"
    own = tmp_path / "opt/cann"
    own.mkdir(parents=True)
    (own / "ascend_toolkit_install.info").write_text(TOOLKIT.format("9.0.0"))
    assert ascend_versions.read_ascend_versions(tmp_path, {"ASCEND_HOME_PATH": "/opt/cann"})["CANN"] == "9.0.0"


TWO = CLUSTER.replace(
    "nodes: {n0: {address: 127.0.0.1}}", "nodes: {n0: {address: 127.0.0.1}, n1: {address: 127.0.0.2}}"
)


def tool(folder: Path, name: str, script: str) -> None:
    folder.mkdir(exist_ok=True)
    (folder / name).write_text(f"#!/bin/sh\n{script}\n")
    (folder / name).chmod(0o755)


def test_the_tools_are_run(tmp_path: Path) -> None:
    bin_ = tmp_path / "bin"
    (tmp_path / "a3").write_text(A3)
    tool(bin_, "npu-smi", f'[ "$1" = info ] && /bin/cat {tmp_path}/a3')
    tool(bin_, "hccn_tool", '[ "$*" = "-i 2 -link -g" ] && echo "link status: DOWN" || echo "link status: UP"')
    here = create_context(tmp_path, TWO, root=tmp_path, path=str(bin_))
    assert [f.message for f in npus.check_npus(here)] == [
        "device 3 is Warning",
        "device 3: 62498 of 65536 MB used by python (pid 845053)",
    ]
    assert [f.message for f in npus.check_npu_links(here)] == ["device 2: DOWN"]
    # A single node does not need them.
    assert list_severities(npus.check_npu_links(create_context(tmp_path, root=tmp_path, path=str(bin_)))) == [
        "not here"
    ]


def test_an_alarm_only_warns_and_may_explain_a_failed_start(tmp_path: Path) -> None:
    tool(tmp_path / "bin", "npu-smi", f"echo '{A3.replace('Warning', 'Alarm')}'")
    context = create_context(tmp_path, node_running=True, path=str(tmp_path / "bin"))
    assert list_severities(npus.check_npus(context)) == ["warning"]
    assert any("device 3 is Alarm" in line for line in list_start_faults(context))


@pytest.mark.parametrize(("files", "severity"), [(2, "blocker"), (4, "warning")])
def test_too_few_npus_block_only_if_the_device_files_agree(tmp_path: Path, files: int, severity: str) -> None:
    tool(tmp_path / "bin", "npu-smi", f"echo '{IDLE}'")
    write_files(tmp_path, {f"dev/davinci{name}": "" for name in (*range(files), "_manager")})
    context = create_context(tmp_path, root=tmp_path, path=str(tmp_path / "bin"))
    assert list_severities(npus.check_npus(context)) == [severity]


def test_another_address_in_hccn_conf_only_warns(tmp_path: Path) -> None:
    tool(tmp_path / "bin", "hccn_tool", "echo ipaddr:192.0.2.1")
    write_files(tmp_path, {"etc/hccn.conf": "address_0=192.0.2.9"})
    (found,) = npus.check_npu_addresses(create_context(tmp_path, TWO, root=tmp_path, path=str(tmp_path / "bin")))
    assert (found.severity, "has 192.0.2.9" in found.message) == ("warning", True)


def test_a_host_without_npus(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(npus, "TOOL_PATH", "/nowhere")
    here = create_context(tmp_path, TWO, root=tmp_path)
    assert (
        list_severities(
            [*npus.check_npus(here), *npus.check_npu_links(here), *ascend_versions.check_ascend_versions(here)]
        )
        == ["not here"] * 4
    )
    # Devices, but not the tool.
    (tmp_path / "dev").mkdir()
    (tmp_path / "dev/davinci0").write_text("")
    (found,) = npus.check_npus(here)
    assert (found.severity, "mount npu-smi" in found.advice) == ("warning", True)
    assert list_severities(npus.check_npu_links(here)) == ["warning"]


def test_a_table_that_is_cut_off_is_no_blocker() -> None:
    for length in range(A3.index(USERS)):
        assert [severity for severity, _ in evaluate(A3[:length], dict.fromkeys(range(3), 0.9))] == ["warning"]


@pytest.mark.parametrize(("more", "expected"), [({}, "warning"), ({"YRNODE_IMAGE": "serving:1"}, "good")])
def test_inherited_variables_of_cann_suffice_in_a_container(tmp_path: Path, more, expected) -> None:
    tool(tmp_path / "bin", "npu-smi", "")
    context = create_context(tmp_path)
    env = {"PATH": f"{tmp_path}/bin", "ASCEND_HOME_PATH": "/opt/cann", **more}
    host = specs.create_host(context.host.cluster, "n0", env)
    context = replace(context, host=host, specs=specs.build_specs(host))
    assert list_severities(ascend_versions.check_cann_environment(context)) == [expected]


def test_ranks_with_npus_need_the_variables_of_cann(tmp_path: Path) -> None:
    tool(tmp_path / "bin", "npu-smi", "")
    (tmp_path / "set_env.sh").write_text("export ASCEND_HOME_PATH=/opt/cann\n")
    for more, expected in (("", "warning"), ("env_from: [./set_env.sh]", "good")):
        context = create_context(tmp_path, CLUSTER + more, path=f"{tmp_path}/bin:{os.defpath}")
        assert list_severities(ascend_versions.check_cann_environment(context)) == [expected]
