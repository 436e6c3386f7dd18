"""Commands act on the revisions that the node runs, whatever the cluster file contains by now."""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Iterator

import pytest

from tests.cli.test_cli_collect import read_archive
from tests.support.cluster_file import node_file
from tests.support.commands import call_yrnode
from tests.support.netns import Namespace, require_namespaces
from tests.support.node import RunningNode, yrnode
from tests.support.revisions import change_file, edit_file, run_command
from tests.support.shared_stack import shared_stack

pytestmark = pytest.mark.long
SECRET = "hush-of-revision-1"
RENAMED = {"nodes": {"n7": {"address": "127.0.0.1"}}, "etcd.nodes": ["n7"], "groups.serve.ranks": {"n7": 1}}
EDITS = {
    "current": lambda node: None,
    "invalid": lambda node: edit_file(node, "groups:", "groups: ["),
    "without this node": lambda node: change_file(node, RENAMED),
    "on another host": lambda node: change_file(node, {"nodes.n0.address": "192.0.2.7"}),
    "other directories": lambda node: change_file(node, {"run_dir": "./run2", "log_dir": "./log2"}),
}


@shared_stack
def pending_node() -> Iterator[RunningNode]:
    """Runs two ranks of revision 1. Revision 2 has one rank, another model name, and no API key.

    It has a network of its own, so that a command that follows the edited address reaches no other host.
    """
    require_namespaces()
    file = node_file(args={"api-key": SECRET})
    with contextlib.closing(Namespace()) as network, network.entered(), yrnode(file, start=False) as node:
        network.run("ip", "link", "set", "lo", "up")
        node.start()
        node.wait_ready()
        change_file(node, {"groups.serve.ranks.n0": 1, "groups.serve.args": {"served-model-name": "other"}})
        run_command(node, "apply")
        with (node.dir / "log/rank-serve-1.log").open("a") as log:
            log.write(f"a line with {SECRET} in it\n")
        yield node


@pytest.fixture
def node(pending_node: RunningNode) -> Iterator[RunningNode]:
    text = pending_node.config.read_text()
    yield pending_node
    pending_node.config.write_text(text)


def call_command(node: RunningNode, command: str) -> str:
    done = call_yrnode(*command.split(), "--yes", "--config", node.config)
    assert done.returncode == 0, done
    return done.stdout + done.stderr


def list_process_statuses(node: RunningNode) -> list[str]:
    done = call_yrnode("clean", "--dry-run", "-o", "json", "--config", node.config)
    assert done.stdout, done.stderr
    return [item["status"] for item in json.loads(done.stdout)["items"] if item["kind"] == "processes"]


@pytest.mark.parametrize("edit", EDITS)
def test_commands_use_the_running_revision(node: RunningNode, edit: str) -> None:
    EDITS[edit](node)
    assert list(json.loads(call_command(node, "verify -o json"))["ranks"]) == ["rank/serve/0", "rank/serve/1"]
    for command in ("status", "probe live", "cache --all", "resume"):
        call_command(node, command)


def test_check_and_render_mention_that_the_file_is_not_current(node: RunningNode) -> None:
    note = "differs from the current revision 2"
    assert note not in run_command(node, "render")
    change_file(node, {"groups.serve.args.served-model-name": "third"})
    rendered = node.cli("render")
    assert ("third" in rendered.stdout, note in rendered.stderr) == (True, True)
    assert note in node.cli("check", timeout=100).stdout


def test_a_node_that_the_file_lacks_gets_certificates_but_is_not_printed(node: RunningNode) -> None:
    change_file(node, {**RENAMED, "etcd.tls": "./certs"})
    output = run_command(node, "certs")
    assert ("certificates for n7," in output, "apply --local" in output) == (True, True)
    assert ("ca/n0" in output, "nodes that this file lacks" in output) == (False, True)
    assert (node.config.parent / "ca/n0/certs/node.crt").exists()


def test_without_a_daemon_running_components_are_no_leftovers(node: RunningNode) -> None:
    text = node.config.read_text()
    node.kill()
    for name, edit in EDITS.items():
        edit(node)
        assert list_process_statuses(node) == ["in use"] * 3, name
        node.config.write_text(text)

    saved = next(node.home.glob("revisions/1-*.json"))
    moved = saved.rename(node.dir / "moved")
    assert list_process_statuses(node) == ["in use"] * 3, "their revision is unreadable"
    moved.rename(saved)
    node.start()
    node.wait_ready()


def test_secrets_of_earlier_revisions_are_redacted(pending_node: RunningNode, current_stack) -> None:
    """No process and no cluster file has the secret any more."""
    node = pending_node
    node.kill()
    node.start()
    node.wait_ready()
    assert node.stop() == 0
    assert "a line with *** in it" in run_command(node, "logs", "rank/serve/1", "-n", "10000")
    EDITS["invalid"](node)
    run_command(node, "collect", str(node.dir / "a.tar.gz"))
    files = read_archive(node.dir / "a.tar.gz")
    assert [name for name, text in files.items() if SECRET in text] == []
    assert sorted(re.findall(r"revisions/(\d)-", " ".join(files))) == ["1", "2"]
    assert "a line with *** in it" in files["log/rank-serve-1.log"]
    current_stack.close()
