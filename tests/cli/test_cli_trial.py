"""`--trial` on one host, and its wrong uses. tests/deploy/test_trial.py runs it over ssh."""

import json
import socket
from types import SimpleNamespace

import pytest

from tests.cli.command_line import run_process
from tests.cli.test_cli_collect import list_errors, read_archive
from tests.support.cluster_file import node_file
from tests.support.node import yrnode
from tests.support.revisions import change_file
from yrnode.cli.check import _summarize_trial
from yrnode.collect.collector import SourceUnavailable, read_both_ends
from yrnode.deploy.checks.old_containers import ContainerComparison
from yrnode.deploy.hosts.findings import merge_findings
from yrnode.deploy.on_host.trial import _list_driver_sources
from yrnode.programs.base.preflight.command import describe_exit
from yrnode.programs.base.preflight.finding import DriverReport, Finding

pytestmark = pytest.mark.usefixtures("forked_programs")


@pytest.fixture
def node():
    with yrnode(node_file(1), start=False) as node:
        yield node


def test_a_check_needs_no_certificates_yet(node, run_main):
    change_file(node, {"etcd.tls": "./certs"})
    check = ("check", "--quick", "--config", node.config)
    assert run_main(*check)[0] == 2
    code, out, _ = run_main(*check, "--trial")
    assert code == 0, out
    summary = out.splitlines()[-1]
    assert summary.startswith("not checked: ")
    assert "vLLM for serve; the other checks found nothing" in summary


def test_a_missing_image_is_reported_once():
    blocker = Finding.blocker("old container", "the cluster file has no deploy.image")
    repeated = Finding.warning("deploy", "a, b: the image is missing from the cluster file; set deploy.image: i:1")
    other = Finding.warning("deploy", "a: the hosts have different images")
    assert ContainerComparison([], [blocker], None).add_findings([repeated, other]) == [other, blocker]


@pytest.mark.parametrize("code", [0, 1])
def test_the_archive_has_the_npu_table_of_the_host(code):
    report = DriverReport([0], {"npu-smi info": describe_exit(code, "| NPU |", "")})
    files = {name: read() for name, read in _list_driver_sources(report).items()}
    assert files["host/npu-smi"].startswith(b"| NPU |")


def test_a_busy_port_leads_to_the_option(node, run_main):
    check = ("check", "--quick", "--config", node.config)
    with socket.create_server(("127.0.0.1", 0)) as server:
        change_file(node, {"groups.serve.port": server.getsockname()[1]})
        code, out, _ = run_main(*check)
        assert (code, "add --trial" in out) == (1, True)
        code, out, _ = run_main(*check, "--trial")
        assert (code, "\nexpected  ports: " in out) == (0, True)


def test_a_check_of_the_file_alone_does_not_clear_the_switch(node, run_main):
    change_file(node, {"nodes.n0.address": "192.0.2.1"})
    code, out, _ = run_main("check", "--trial", "--config", node.config)
    assert (code, "would be blocked by: this host" in out) == (1, True)


@pytest.mark.timeout(300)
async def test_an_archive_has_both_ends_of_a_log_and_misses_no_daemon(node, tmp_path):
    log, missing, archive = (tmp_path / name for name in ("old.log", "missing.log", "a.tar.gz"))
    log.write_text("first\n" + "DB_PASSWORD=hush-of-the-log\n" * 9000 + "last\n")
    options = ("--trial", "--log", log, "--log", missing, "--log-size=100KB", "--config", node.config)
    assert (await run_process("collect", archive, *options))[0] == 0
    files = read_archive(archive)
    assert set(files[f"log{log}"].splitlines()) == {"first", "DB_PASSWORD=***", "--- the middle is left out", "last"}
    assert "No such file" in list_errors(files)[f"log{missing}"]
    assert list_errors(files).keys().isdisjoint({"status.json", "etcd.jsonl", "events.jsonl"})
    assert json.loads(files["check.json"])["checks"]


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("verify --all --image x", "--image needs --all and --trial"),
        ("collect --trial --python python3", "--python needs --all and --trial"),
        ("collect --log /x.log", "--log needs --trial"),
        ("collect --trial --log x.log", "use the absolute path"),
        ("collect --all --trial x.tar", "does not end in .tar.gz"),
        ("verify --all --trial --packages /nowhere", "no such directory"),
    ],
)
def test_wrong_usage(node, run_main, command, message):
    code, out, err = run_main(*command.split(), "--config", node.config)
    assert (code, out, err.count("\n")) == (2, "", 1)
    assert message in err


@pytest.mark.parametrize(
    ("finding", "start"),
    [
        (Finding.expected("NPUs", "in use"), "nothing was found that would block"),
        (Finding.expected("NPUs", "hidden").as_unchecked(), "not checked: NPUs;"),
        (Finding.not_applicable("router's flags", "left out").as_unchecked(), "not checked: router's flags;"),
    ],
)
def test_the_summary_names_what_one_host_has_not_checked(finding, start):
    machine = SimpleNamespace(name="n0", container=None, stage="/stage")
    assert _summarize_trial(merge_findings([(machine, [finding])], is_trial=True), all_hosts=True).startswith(start)


def test_a_link_to_a_log_is_not_followed(tmp_path):
    (tmp_path / "link").symlink_to(__file__)
    with pytest.raises(SourceUnavailable, match="specify the file itself"):
        read_both_ends(tmp_path / "link", 100)
