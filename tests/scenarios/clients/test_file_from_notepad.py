"""A node runs from a file as Notepad saves it, with tabs and capital letters, and no command shows its secret."""

from __future__ import annotations

import contextlib

import pytest

from tests.cli.test_cli_collect import read_archive
from tests.support.cluster_file import node_file
from tests.support.node import RunningNode
from tests.support.revisions import read_command_line, run_command
from yrnode.config.yaml import parse_yaml

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("quick_commands")]

SECRET = "hush-in-utf-16"
SPELLINGS = {"n0": "NPU-01", "serve:": "Serve:", "256MB": "256 m", "key: ": "key:\xa0", "false": "no"}
MORE = "env:\n  NOTE: |\n    \tindented by a tab\n    not indented\n  HINT:\t$HOME/x\t# 注释\n"


def test_a_node_runs_from_it() -> None:
    # The worker's size is one of the spellings.
    file = node_file(1, cache=True, args={"--api-key": SECRET, "enable-prefix-caching": False})
    text = str(file) + MORE
    for clean, typed in SPELLINGS.items():
        assert clean in text
        text = text.replace(clean, typed)
    warning = f"cluster.yaml:{text[: text.index('HINT')].count(chr(10)) + 1}: env.HINT: its $ is passed as it is"
    with contextlib.closing(RunningNode(file)) as node:
        node.config.write_text(text, encoding="utf-16", newline="\r\n")
        node.start()
        node.wait_ready(240)
        assert "--no-enable-prefix-caching" in read_command_line(node.pids()["rank/Serve/0"])
        assert "no change" in run_command(node, "apply")
        assert node.status()["config"]["unapplied_files"] == []
        assert node.cli("probe", "ready").returncode == 0

        for words in ("render", "check --quick", "apply --dry-run"):
            done = node.cli(*words.split(), timeout=240)
            output = done.stdout + done.stderr
            assert (warning in output, SECRET in output) == (True, False), output

        expected = parse_yaml(text.replace(SECRET, '"***"').encode(), "").data
        assert parse_yaml(node.cli("config", "show").stdout.encode(), "").data == expected
        run_command(node, "collect", str(node.dir / "a.tar.gz"))
        files = read_archive(node.dir / "a.tar.gz")
        assert "注释" in files["cluster.yaml"]
        assert [name for name, content in files.items() if SECRET in content.replace("\0", "")] == []
