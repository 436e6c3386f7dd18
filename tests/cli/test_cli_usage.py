"""Wrong usage, help texts, and exit codes."""

import json
import os
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.support.waiting import scale
from yrnode.cli.main import COMMANDS
from yrnode.model.errors import UsageError

GOOD = """cluster: lab
nodes: {n0: {address: 192.0.2.9}, n1: {address: 192.0.2.1}}
groups: {serve: {ranks: {n0: 1}, model: m, port: 7000}}
"""
ONE_NODE = GOOD.replace(", n1: {address: 192.0.2.1}", "")


@pytest.mark.parametrize(
    ("args", "message"),
    [
        ((), "a command is missing"),
        (("explode",), '"explode"'),
        (("--config", "x", "status"), "put the command first"),
        (("status", "--explode"), "unrecognized arguments: --explode"),
        (("status", "--wat"), "unrecognized arguments: --wat"),
        (("status", "-o", "xml"), "invalid choice: 'xml'"),
        (("stop",), "required: TARGET"),
        (("probe",), "required"),
        (("probe", "dead"), "invalid choice: 'dead'"),
        (("events", "--after", "x"), "invalid int value: 'x'"),
        (("events", "--since", "5"), "'5' is not a valid time"),
        (("reload",), 'there is no command "reload"'),
        (("stop", "serve", "--why", "repair"), "unrecognized arguments: --why repair"),
        (("drain", "--why", "repair"), "unrecognized arguments: --why"),
        (("drill", "kill", "etcd", "--limit", "30"), "unrecognized arguments: --limit 30"),
        (("drill", "store-down"), "invalid choice: 'store-down'"),
        (("events", "-n", "-1"), "'-1' is not a number"),
        (("logs", "etcd", "-n", "x"), "'x' is not a number"),
        (("drill", "kill", "etcd", "--timeout", "nan"), '"nan"'),
        (("drill", "kill", "etcd", "--timeout", "0s"), "more than 0s"),
        (("run", "--watchdog", "10s"), "--watchdog requires --init"),
        (("run", "--init", "--watchdog", "1s"), "1s is too short; use 5s or more"),
        (("run", "--init", "--watchdog", "30"), "30 has no unit; use 30s"),
        (("status", "--config", "/nowhere.yaml"), "/nowhere.yaml: No such file or directory"),
        (("status", "--config", "/"), "Is a directory"),
    ],
)
def test_wrong_usage_is_one_line_and_2(run_main, args, message):
    code, out, err = run_main(*args)
    assert (code, out) == (2, "")
    assert message in err
    assert len(err.splitlines()) == 1


def test_help_lists_every_command(run_main):
    code, out, err = run_main("--help")
    assert (code, err) == (0, "")
    assert all(f"\n  {name} " in out for name in COMMANDS)


@pytest.mark.parametrize("verb", ["status", "events", "logs", "start", "stop", "restart", "check", "probe"])
def test_every_command_has_the_common_options(run_main, verb):
    code, out, _ = run_main(verb, "--help")
    assert code == 0
    assert all(option in out for option in ("--config", "--node", "-o {text,json}", "--yes"))


def test_version(run_main):
    from yrnode import __version__

    assert run_main("--version") == (0, f"yrnode {__version__}\n", "")


def test_check_of_a_good_file(run_main, tmp_path):
    file = tmp_path / "c.yaml"
    file.write_text(GOOD)
    code, out, err = run_main("check", "--config", file)
    assert (code, err) == (0, "")
    assert out.startswith(f"{file}: valid: cluster lab, nodes n0, n1, groups serve\n")
    assert "warning   this host: " in out
    assert "good      etcd access: with a client certificate in a new cluster; an old one needs" in out
    code, out, _ = run_main("check", "--config", file, "-o", "json")
    assert (code, json.loads(out)["ok"], json.loads(out)["errors"]) == (0, True, [])


def test_check_reports_each_error_on_its_own_line(run_main, tmp_path):
    file = tmp_path / "c.yaml"
    file.write_text(GOOD + "surprise: 1\nrun_dir: 5\n")
    code, out, err = run_main("check", "--config", file)
    assert (code, out) == (2, "")
    assert [line.split(": ")[1] for line in err.splitlines()] == ["surprise", "run_dir"]
    code, out, _ = run_main("check", "--config", file, "-o", "json")
    assert code == 2
    found = json.loads(out)
    assert found["ok"] is False
    assert found["errors"] == err.splitlines()
    code, _, err = run_main("status", "--config", file)
    assert code == 2
    assert "(and 1 more: yrnode check --config " in err


def test_check_of_a_node_that_is_not_in_the_file(run_main, tmp_path, monkeypatch):
    file = tmp_path / "c.yaml"
    file.write_text(GOOD)
    assert run_main("check", "--config", file, "--node", "n1")[0] == 0
    code, _, err = run_main("check", "--config", file, "--node", "n7")
    assert code == 2
    assert "n7" in err
    monkeypatch.setenv("YRNODE_NODE", "n8")
    code, _, err = run_main("check", "--config", file)
    assert code == 2
    assert "n8" in err


def test_schema(run_main):
    code, out, _ = run_main("check", "--schema")
    assert code == 0
    assert {"cluster", "nodes", "groups"} <= set(json.loads(out)["properties"])


def run(*args, **more):
    return subprocess.run([sys.executable, *args], timeout=scale(20), check=False, **more)


def test_help_and_light_commands_import_no_large_modules():
    done = run("-X", "importtime", "-m", "yrnode.cli.main", "--help", capture_output=True)
    imported = {line.rpartition("|")[2].strip() for line in done.stderr.decode().splitlines()}
    assert done.returncode == 0
    assert "argparse" in imported
    assert not imported & {"aiohttp", "pydantic", "asyncio", "ruamel", "psutil", "rich"}
    heavy = (
        "import sys, yrnode.cli.main, yrnode.cli.status, yrnode.cli.client, yrnode.cli.control, yrnode.cli.probe\n"
    )
    heavy += "print([m for m in ('aiohttp', 'pydantic', 'asyncio', 'ruamel', 'psutil') if m in sys.modules])"
    assert run("-c", heavy, stdout=subprocess.PIPE).stdout == b"[]\n"


@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="no /dev/full")
def test_a_full_stdout_is_one_line_and_1():
    with open("/dev/full", "w") as full:
        child = run("-m", "yrnode.cli.main", "--help", stdout=full, stderr=subprocess.PIPE)
    assert child.returncode == 1
    assert child.stderr.decode().splitlines() == ["yrnode: output: No space left on device"]


def test_a_closed_pipe_at_the_very_end():
    read, write = os.pipe()
    os.close(read)
    child = run("-m", "yrnode.cli.main", "--help", stdout=write, stderr=subprocess.PIPE)
    os.close(write)
    assert (child.returncode, child.stderr) == (1, b"")


@pytest.mark.parametrize("closed", ["<&-", ">&-", "2>&-", "<&- >&- 2>&-"])
def test_a_closed_standard_file_changes_no_exit_code(tmp_path, closed):
    file = tmp_path / "c.yaml"
    file.write_text(GOOD)
    for words, code in ((f"check --node n1 --config {file}", 0), ("status --config /nowhere", 2)):
        argv = ["sh", "-c", f"exec {Path(sys.executable).with_name('yrnode')} {words} {closed}"]
        done = subprocess.run(argv, capture_output=True, text=True, timeout=scale(30), check=False)
        assert done.returncode == code, done
        assert "Traceback" not in done.stderr


def test_an_error_is_json_with_json_output(run_main):
    code, out, err = run_main("status", "--config", "/nowhere", "-o", "json")
    assert code == 2
    assert json.loads(out) == {"error": err.strip()}


def test_a_pipe_is_not_accepted_as_cluster_file(run_main, tmp_path):
    os.mkfifo(tmp_path / "pipe")
    code, _, err = run_main("check", "--config", tmp_path / "pipe")
    assert code == 2
    assert "not a regular file" in err


@pytest.mark.parametrize(
    ("text", "words", "variable", "message"),
    [
        (GOOD, "--node n0", "", "deploy always changes all hosts"),
        (GOOD, "--node=", "", "deploy always changes all hosts"),
        (GOOD, "--remove", "n1", "pass --node n1"),
        (GOOD, "--remove --purge", "n1", "pass --node n1"),
        (GOOD, "--remove --node n0", "n1", "would connect"),
        (GOOD, "--remove", "", "would connect"),
        (GOOD, "", "n1", "would connect"),
        (ONE_NODE, "--node n0", "", "would connect"),
        (ONE_NODE, "--node n1", "", "deploy always changes all hosts"),
        (ONE_NODE, "--remove", "n0", "would connect"),
    ],
)
def test_deploy_changes_no_host_beside_the_named_one(run_main, tmp_path, monkeypatch, text, words, variable, message):
    file = tmp_path / "c.yaml"
    file.write_text(text)
    monkeypatch.setenv("YRNODE_NODE", variable)
    for function in ("deploy.connect_hosts", "removal.connect_all"):
        monkeypatch.setattr(f"yrnode.cli.{function}", Mock(side_effect=UsageError("would connect")))
    code, _, err = run_main("deploy", file, "--yes", *words.split())
    assert code == 2
    assert message in err


@pytest.mark.parametrize("option", ["--node", "--config"])
def test_a_command_warns_of_a_common_option_that_it_ignores(run_main, tmp_path, option):
    code, _, err = run_main("files", tmp_path, option, "x")
    assert (code, err) == (0, f"warning: yrnode files ignores {option}\n")
