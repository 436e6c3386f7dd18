"""`yrnode check` warns if ranks will have no standby."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.programs.preflight.contexts import CLUSTER, create_context, list_severities
from yrnode.programs.vllm.preflight.rank_memory import STANDBY, check_standbys
from yrnode.programs.vllm.spec.vllm_python import VLLM_MODULE


@pytest.mark.parametrize(
    ("module", "free_mib", "is_ok"), [(VLLM_MODULE, 3200, True), (VLLM_MODULE, 3100, False), ("x", 3200, False)]
)
def test_standbys_need_vllm_and_memory_beside_the_cache(
    tmp_path: Path, module: str, free_mib: int, is_ok: bool
) -> None:
    (tmp_path / "proc").mkdir()
    (tmp_path / "proc/meminfo").write_text(f"MemAvailable: {free_mib * 1024} kB\n")
    text = CLUSTER.replace("model: m", "model: m, standby: true").replace("-m, x", f"-m, {module}")
    found = [f for f in check_standbys(create_context(tmp_path, text, root=tmp_path)) if f.name == STANDBY]
    assert list_severities(found) == ["good" if is_ok else "warning"]


def test_the_reserve_is_that_of_the_daemon(tmp_path: Path) -> None:
    (tmp_path / "proc").mkdir()
    (tmp_path / "proc/meminfo").write_text("MemTotal: 100000000 kB\nMemAvailable: 10000000 kB\n")
    text = CLUSTER.replace("model: m", "model: m, standby: true").replace("-m, x", f"-m, {VLLM_MODULE}")
    found = [f for f in check_standbys(create_context(tmp_path, text, root=tmp_path)) if f.name == STANDBY]
    assert list_severities(found) == ["warning"]
