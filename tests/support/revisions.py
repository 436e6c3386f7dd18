"""Change the configuration of running nodes, as an operator does."""

from __future__ import annotations

from typing import Any

from tests.support.cluster_file import Changes, ClusterFile
from tests.support.node import RunningNode

SHORT_TRAFFIC_CHECK = "--traffic-timeout=3s"
"""A test has too few clients to end the check before its time limit."""


def run_command(node: RunningNode, *words: str, code: int = 0, timeout: float = 180) -> str:
    """Confirm the command, and return its stdout and stderr."""
    if words[0] in ("apply", "rollout") and not code and "--local" not in words:
        node.wait_for_etcd()
    is_rollout = words[0] == "rollout" or "--rollout" in words
    defaults = [SHORT_TRAFFIC_CHECK] if is_rollout and node.program == RunningNode.program else []
    result = node.cli(words[0], *defaults, *words[1:], "--yes", timeout=timeout)
    output = result.stdout + result.stderr
    print(f"$ yrnode {' '.join(words)}\n{output}")
    assert result.returncode == code, f"{output}\n{node.tail()}"
    return output


def read_file(node: RunningNode) -> ClusterFile:
    return ClusterFile.parse(node.config.read_text())


def change_file(node: RunningNode, changes: Changes) -> None:
    node.config.write_text(str(read_file(node).changed(changes)))


def apply_changes(node: RunningNode, changes: Changes, *options: str, code: int = 0) -> str:
    change_file(node, changes)
    return run_command(node, "apply", *options, code=code)


def edit_file(node: RunningNode, old: str, new: str) -> None:
    """For tests about the text itself, such as its comments and spellings. Others use `change_file`."""
    text = node.config.read_text()
    assert old in text
    node.config.write_text(text.replace(old, new))


def apply_edit(node: RunningNode, old: str, new: str, *options: str, code: int = 0) -> str:
    edit_file(node, old, new)
    return run_command(node, "apply", *options, code=code)


def get_target(node: RunningNode, name: str) -> dict[str, Any]:
    """The entry in `config.targets` of the status, or an empty one."""
    return next(
        (target for target in node.status().get("config", {}).get("targets", ()) if target["name"] == name), {}
    )


def wait_for_target(node: RunningNode, name: str, **expected: object) -> None:
    node.wait(f"{name} with {expected}", lambda: expected.items() <= get_target(node, name).items(), 120)


def read_command_line(pid: int) -> str:
    with open(f"/proc/{pid}/cmdline") as file:
        return file.read().replace("\0", " ")
