"""The warnings about a cluster file reach the user, and change no exit code."""

from __future__ import annotations

import json
import shlex
from pathlib import Path

import pytest

from tests.cli.command_line import run_command

FILE = """\
cluster: c
nodes: {a: {address: 192.0.2.1}}
groups: {g: {ranks: {a: 1}, model: m}}
state_dir: "./x\\ntouch injected #"
"""
WARNING = ":4: state_dir: it contains a line break; write it on one line"


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "c.yaml").write_text(FILE)
    return tmp_path / "c.yaml"


async def test_render_prints_them_beside_a_script_whose_comments_stay_comments(file: Path) -> None:
    code, script, errors = await run_command("render", "--all", "--config", file)
    assert (code, errors) == (0, f"warning: {file}{WARNING}\n")
    assert "/x\\ntouch injected #" in script
    # The lexer drops comments, and keeps a quoted line break within its word.
    assert "touch" not in shlex.split(script, comments=True)


async def test_check_has_them_as_findings(file: Path) -> None:
    code, output, _ = await run_command("check", "--quick", "--config", file, "-o", "json")
    findings = [(each["severity"], each["message"]) for each in json.loads(output)["checks"]]
    assert code == 0
    assert ("warning", f"{file}{WARNING}") in findings
