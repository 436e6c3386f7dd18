"""The page size blocks only if the installed datasystem reports that it does not support it."""

from pathlib import Path

import pytest

from tests.programs.preflight.contexts import CLUSTER, create_context, list_start_faults
from tests.programs.preflight.test_ascend_versions import tool
from yrnode.programs.base.preflight.command import CommandResult
from yrnode.programs.datasystem import page_size
from yrnode.programs.host_checks import find_revision_problem

LINE = "<jemalloc>: Unsupported system page size"
DSCLI = f"""echo '{LINE}' >&2
[ "$1" = --version ] && echo dscli 0.8.1 && exit
echo '[ERROR] Worker exited with code -6' >&2; exit 1"""


@pytest.mark.parametrize(
    ("size", "result", "severity"),
    [
        (4096, CommandResult("dscli 0.8.1"), "good"),
        (4096, CommandResult("", "no answer within 5 s"), "good"),
        (65536, CommandResult("dscli 0.8.1"), "good"),
        (65536, CommandResult("", "no answer within 5 s"), "warning"),
        (65536, CommandResult("", "no answer within 5 s", LINE), "blocker"),
        (16384, CommandResult("dscli 0.8.1", "", LINE), "blocker"),
    ],
)
def test_only_the_error_of_the_allocator_blocks(size: int, result: CommandResult, severity: str) -> None:
    found = page_size.evaluate_page_size(size, result)
    assert (found.severity, found.blocks_start) == (severity, False)


def test_it_stops_a_rollout_that_adds_the_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(page_size, "read_page_size", lambda: 65536)
    tool(tmp_path, "dscli", DSCLI)
    text = CLUSTER.replace("bin: {", "bin: {dscli: ./dscli, ").replace("ascend_store: {}", "")
    text += "warn_only: [directories, ports]"
    running = create_context(tmp_path, text.replace("{shared_memory: 64MB}", "false"))
    new = create_context(tmp_path, text)
    assert "page size of 64 KiB" in find_revision_problem(new, running, ())
    assert find_revision_problem(running, new, ()) == ""
    assert any("page size of 64 KiB" in line for line in list_start_faults(new))
