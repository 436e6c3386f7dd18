"""A text that an earlier release has run keeps its commands, although the same text is read otherwise today."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess

import psutil
import pytest

from tests.support.cluster import cluster_of
from tests.support.node import BIN
from tests.support.releases import FORMAT_1, FORMAT_2, build_release
from tests.support.revisions import apply_edit, get_target, remove_datasystem, run_command
from tests.upgrade.upgraded_node import start_old_cluster

pytestmark = pytest.mark.timeout(900)

FILE = """\
cluster: c
nodes: {a: {address: 127.0.0.1}}
state_dir: ./state
run_dir: ./run
groups:
  serve:
    ranks: {a: 1}
    model: /models/m/
    args:
      served-model-name: m
      enable-prefix-caching: false
      enable-chunked-prefill: true
      trust-remote-code: no
      enforce-eager: "true"
      additional-config: {a: yes, b: [off]}
      compilation-config.use_inductor: false
    env: {A: True, B: "/x:$B"}
    nodes: {a: {args: {enable-chunked-prefill: false}}}
"""
MISREAD_LINES = {8, 11, 13, 14, 15, 16, 17, 18}
SAVE_REVISION = """
import pathlib, sys
from yrnode.model.revision import Revision
from yrnode.node.revisions.files import RevisionFiles, SavedRevisions

file = pathlib.Path(sys.argv[1])
revision = Revision(1, file.read_text())
(file.parent / "state" / "revisions").mkdir()
files = RevisionFiles(file.parent / "state")
files.save_text(revision)
files.save_state(SavedRevisions(revision.id, file=str(file), node="a"))
"""
OFF = "--no-enable-prefix-caching"
KEPT = "args.enable-prefix-caching: this text keeps the reading of yrnode 0.1.0"


def run(*words):
    return subprocess.run(words, capture_output=True, text=True, check=True, timeout=300, cwd="/")


def render_rank(directory, file):
    """Return the parts of the command that come from the file, and the lines of the warnings."""
    done = run(directory / "yrnode", "render", "--config", file, "-o", "json")
    (rank,) = (part for part in json.loads(done.stdout)["components"] if part["name"].startswith("rank/"))
    argv = rank["argv"]
    own = argv[argv.index("serve") + 1], argv[argv.index("--served-model-name") :], rank["env"]["A"], rank["env"]["B"]
    warnings = [line for line in done.stderr.splitlines() if line.startswith(f"warning: {file}:")]
    return own, {int(line.split(":")[2]) for line in warnings}


@pytest.mark.parametrize("commit", [FORMAT_1, FORMAT_2])
def test_a_stored_text_renders_as_in_its_release(commit, tmp_path):
    release = build_release(commit)
    file = tmp_path / "cluster.yaml"
    file.write_text(FILE)
    (tmp_path / "state").mkdir()
    earlier, _ = render_rank(release, file)
    fresh, _ = render_rank(BIN, file)
    assert [old != new for old, new in zip(earlier, fresh, strict=True)] == [True] * 4
    if commit == FORMAT_2:
        run(release / "python", "-c", SAVE_REVISION, file)
    else:
        # This release has stored no text.
        (tmp_path / "state" / "starts.json").write_text("{}")
    assert render_rank(BIN, file) == (earlier, MISREAD_LINES)


def list_nodes_without_caching(cluster):
    return [name[:2] for name, pid in cluster.pids("rank").items() if OFF in psutil.Process(pid).cmdline()]


def wait_for_other_ranks(cluster, pids):
    def has_restarted():
        found = cluster.pids("rank")
        return found.keys() == pids.keys() and not {*found.values()} & {*pids.values()} and cluster.is_serving()

    cluster.wait("other ranks", has_restarted, 240)


def restart_by_fault(cluster):
    pids = cluster.pids("rank")
    os.kill(pids["n0 rank/serve/0"], signal.SIGKILL)
    wait_for_other_ranks(cluster, pids)


@pytest.mark.long
def test_a_revision_keeps_its_reading_in_a_running_cluster():
    text = remove_datasystem(cluster_of(2, args=", enable-prefix-caching: false, seed: 1"))
    with start_old_cluster(text, 2) as cluster:
        first, second = cluster["n0"], cluster["n1"]
        pids = cluster.pids()
        line = text[: text.index("seed")].count("\n") + 1

        first.upgrade()
        # The other node would start its rank without the flag.
        assert f"cluster.yaml:{line}: groups.serve.{KEPT}" in apply_edit(first, "groups:", "groups: # edited")
        assert "needs yrnode 0.2.0 on all nodes" in apply_edit(first, "seed", "--seed", code=2)
        first.config.write_text(first.config.read_text().replace("--seed", "seed"))
        second.upgrade()
        cluster.wait("the version", lambda: first.status()["versions"]["reached"] != "0.1.0")

        assert "no change" in run_command(first, "apply", "--rollout")
        for words in ("render", "check --quick", "apply --dry-run", "config show"):
            done = first.cli(*words.split())
            assert f":{line}: groups.serve.{KEPT}" in done.stdout + done.stderr
            assert OFF not in done.stdout
        assert KEPT in second.output.read_text()
        assert cluster.pids() == pids

        # A node with an empty disk reads its file in the new way, but then follows the cluster.
        ranks = cluster.pids("rank")
        second.stop()
        shutil.rmtree(second.home)
        first.config.write_text(text)
        second.start()
        wait_for_other_ranks(cluster, ranks)
        assert list_nodes_without_caching(cluster) == []

        ranks = cluster.pids("rank")
        # In UTF-16, the file still has to count as the applied one.
        first.config.write_text(text + "# 注释\n", encoding="utf-16")
        assert "args.no-enable-prefix-caching" in run_command(first, "apply")
        assert get_target(first, "serve")["pending"]
        assert "differs from the current" not in first.cli("render").stderr
        restart_by_fault(cluster)
        assert list_nodes_without_caching(cluster) == []
        run_command(first, "rollout", "serve")
        cluster.wait("service", cluster.is_serving, 240)
        assert list_nodes_without_caching(cluster) == ["n0", "n1"]
        second.upgrade()
        assert not get_target(second, "serve")["pending"]

        assert f"revision 1:{line}: groups.serve.{KEPT}" in run_command(
            first, "apply", "--revision", "1", "--rollout"
        )
        cluster.wait("service", cluster.is_serving, 240)
        assert list_nodes_without_caching(cluster) == []
