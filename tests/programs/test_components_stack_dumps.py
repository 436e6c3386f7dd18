"""vLLM's stack dumps: which installations get the flag, and what is read from the files."""

from __future__ import annotations

import json
import os
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.vllm_package import install_fake_vllm
from yrnode.model.lifecycle import Tier
from yrnode.model.spec import CheckSpec, ComponentSpec
from yrnode.programs.vllm.logs.stack_dumps import describe_dumps, list_dumps
from yrnode.programs.vllm.spec.vllm_watchdog import KEPT_DUMPS, prepare_stack_dumps


def create_spec(path: Path, version: str = "0.35.0") -> ComponentSpec:
    argv, canary = (
        (str(install_fake_vllm(path, version)),),
        CheckSpec("canary", period_s=1, timeout_s=1, params={"answer_s": 10}),
    )
    return ComponentSpec("r", "rank", Tier.ENGINE, argv, {}, path, path / "log", checks=(canary,), stack_dir=path)


def write_dump(directory: Path, process: str, pid: int, function: str, at: float = 100) -> Path:
    path = directory / f"VLLM_STACK_DUMP_for_{process}_{pid}.log"
    frame = '  File "/vllm/x.py", line 7, in {}\n    code()\n'.format
    with path.open("a") as file:
        file.write(f"--- (Main)thread 1 ---\n{frame('main')}{frame(function)}--- thread 2 ---\n{frame('other')}")
    os.utime(path, (at, at))
    return path


@pytest.mark.parametrize("is_editable", [False, True])
@pytest.mark.parametrize("flag", ["--watchdog-config", "--renamed-config"])
def test_the_flag_depends_on_the_installed_source(tmp_path: Path, flag: str, is_editable: bool) -> None:
    spec = create_spec(tmp_path, "0.99.0.dev4+g1")
    site = next(tmp_path.glob("lib/*/site-packages"))
    (site / "vllm/engine/arg_utils.py").write_text(f'group.add_argument("{flag}")')
    if is_editable:
        (checkout := tmp_path / "a checkout").mkdir()
        (site / "vllm").rename(checkout / "vllm")
        origin = {"url": checkout.as_uri(), "dir_info": {"editable": True}}
        (next(site.glob("*.dist-info")) / "direct_url.json").write_text(json.dumps(origin))
    assert prepare_stack_dumps(spec)[:1] == ((flag,) if flag == "--watchdog-config" else ())


def test_no_flag_if_another_vllm_may_run(tmp_path: Path) -> None:
    spec = create_spec(tmp_path)
    (tmp_path / "vllm").mkdir()
    assert not prepare_stack_dumps(replace(spec, env={"PYTHONPATH": str(tmp_path)}))
    Path(spec.argv[0]).write_text("#!/bin/sh\nexec /opt/old/bin/vllm\n")
    assert not prepare_stack_dumps(spec)


def test_only_the_oldest_dumps_are_removed(tmp_path: Path) -> None:
    dumps = [write_dump(tmp_path, "engine_0", n, "f", at=n + 1) for n in range(KEPT_DUMPS + 2)]
    (notes := tmp_path / "notes.log").touch()
    os.utime(notes, (0, 0))
    prepare_stack_dumps(create_spec(tmp_path))
    assert (list_dumps(tmp_path), notes.exists()) == (dumps[2:], True)


def test_the_worker_that_differs_is_named(tmp_path: Path) -> None:
    write_dump(tmp_path, "engine_0", 9, "dequeue")
    write_dump(tmp_path, "worker_1", 1, "earlier")
    for n, function in enumerate(("all_reduce", "compile", "all_reduce")):
        write_dump(tmp_path, f"worker_{n}", n, function)
    os.mkfifo(tmp_path / "VLLM_STACK_DUMP_for_worker_3_3.log")
    text = describe_dumps(tmp_path, range(10), 100)
    assert all(part in text for part in ("worker_1", "compile", "x.py:7", str(tmp_path)))
    assert describe_dumps(tmp_path, range(10), 101) == "", "of an earlier stall"
    assert describe_dumps(tmp_path, [77], 100) == "", "of an earlier instance"
