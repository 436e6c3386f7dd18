"""A text that an earlier release has run keeps its commands, although the same text is read otherwise today."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess

import psutil
import pytest

from tests.support.cluster_file import cluster_file
from tests.support.node import BIN
from tests.support.releases import FORMAT_1, FORMAT_2, VERSION_0_2_0, build_release
from tests.support.revisions import apply_edit, edit_file, get_target, run_command
from tests.support.waiting import scale
from tests.upgrade.upgraded_node import start_old_cluster
from yrnode.config.load import read_cluster_file
from yrnode.config.vllm_switches import ON_BY_DEFAULT
from yrnode.model.errors import UsageError
from yrnode.model.revision import Revision
from yrnode.model.versions import THIRD_VERSION
from yrnode.node.revisions.files import RevisionFiles
from yrnode.node.revisions.rendering import Renderer, render_layouts
from yrnode.node.revisions.startup import find_local_config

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
KEPT = "args.enable-prefix-caching: this file is still interpreted as in yrnode 0.1.0"


def run(*words):
    return subprocess.run(words, capture_output=True, text=True, check=True, timeout=scale(300), cwd="/")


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


WORDS = """\
cluster: c
nodes: {a: {address: 127.0.0.1}}
state_dir: ./state
groups: {serve: {ranks: {a: 1}, model: m, args: {served-model-name: [m, True], %s}}}
services: {s: {nodes: [a], argv: [/bin/prog, FALSE, 1.10]}}
"""
START_FROM_FILE = """
import json, sys
from yrnode.model.revision import Revision
from yrnode.node.revisions.files import RevisionFiles, SavedRevisions
from yrnode.node.revisions.rendering import render_layouts
from yrnode.node.revisions.startup import find_local_config

local = find_local_config(sys.argv[1], "a")
files = RevisionFiles(local.renderer.state_dir)
(local.renderer.state_dir / "revisions").mkdir(parents=True)
files.save_text(local.current)
files.save_state(SavedRevisions(local.current.id, file=sys.argv[1], node="a"))
loaded = local.renderer.load_revision(local.current)
later = Revision(1, local.current.text, reading="0.3.0")
print(json.dumps([local.current.id, render_layouts(loaded, loaded).digests, later.id]))
"""


def render_words(directory, file):
    done = run(directory / "yrnode", "render", "--config", file, "-o", "json")
    commands = {part["name"]: part["argv"] for part in json.loads(done.stdout)["components"]}
    rank = commands["rank/serve/0"]
    return rank[rank.index("--served-model-name") :], commands["service/s"], done.stderr


@pytest.mark.parametrize("flags", [[], sorted(ON_BY_DEFAULT)], ids=["first reading", "second reading"])
def test_a_revision_of_the_second_version_keeps_its_id_and_its_words(flags, tmp_path):
    """A flag that was added to `ON_BY_DEFAULT` since then needs a later reading."""
    release = build_release(VERSION_0_2_0)
    file = tmp_path / "cluster.yaml"
    file.write_text(WORDS % ", ".join(f"{flag}: false" for flag in flags))
    fresh = read_cluster_file(file)
    assert (fresh.reading, fresh.cluster.services["s"].argv[1]) == (THIRD_VERSION, "FALSE")
    stored, digests, later = json.loads(run(release / "python", "-c", START_FROM_FILE, file).stdout)

    *words, warnings = render_words(BIN, file)
    assert tuple(words) == render_words(release, file)[:2]
    assert warnings.count("is still interpreted as in yrnode 0.2.0") == 2
    assert "differs from the current" not in warnings
    local = find_local_config(str(file), "a")
    loaded = local.renderer.load_revision(local.current)
    assert (local.current.id, render_layouts(loaded, loaded).digests) == (stored, digests)
    known = RevisionFiles(tmp_path / "state").list_ids()
    assert local.renderer.mark_reading(Revision(1, fresh.text), known, "file").id == stored
    # The other nodes of a stopped cluster may still have 0.2.0.
    file.write_text(f"{fresh.text}# edited\n")
    edited = run(BIN / "yrnode", "apply", "--local", "--dry-run", "--config", file)
    assert edited.stderr.count("is still interpreted as in yrnode 0.2.0") == 2
    # 0.2.0 uses a revision only if it computes the same ID.
    assert Revision(1, fresh.text, reading=THIRD_VERSION).id != later


def test_a_later_reading_is_not_taken_for_the_own_one(tmp_path):
    renderer = Renderer(str(tmp_path / "cluster.yaml"), "a", tmp_path, {})
    with pytest.raises(UsageError, match=r"it needs the parsing rules of yrnode 9\.0\.0"):
        renderer.parse_revision(Revision(1, FILE, reading="9.0.0"))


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
@pytest.mark.usefixtures("quick_commands")
def test_a_revision_keeps_its_reading_in_a_running_cluster():
    file = cluster_file(2, args={"enable-prefix-caching": False, "seed": 1})
    with start_old_cluster(file, 2) as cluster:
        first, second = cluster["n0"], cluster["n1"]
        pids = cluster.pids()
        text = first.config.read_text()
        line = text[: text.index("enable-prefix-caching")].count("\n") + 1

        first.upgrade()
        # The other node would start its rank without the flag.
        assert f"cluster.yaml:{line}: groups.serve.{KEPT}" in apply_edit(first, "groups:", "groups: # edited")
        assert "needs yrnode 0.2.0 on all nodes" in apply_edit(first, "seed:", "--seed:", code=2)
        edit_file(first, "--seed:", "seed:")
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
