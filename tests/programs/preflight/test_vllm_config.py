"""How the errors of vLLM's configuration are judged, with a package that runs the code of a test."""

import sys
from dataclasses import replace

import pytest

from tests.programs.preflight.contexts import CLUSTER, create_context, write_files
from yrnode.model.flag_check import FlagResult
from yrnode.programs.vllm.preflight.vllm_config import check_vllm_config
from yrnode.programs.vllm.preflight.vllm_flags import check_flags, check_ranks
from yrnode.programs.vllm.spec.vllm_python import VLLM_MODULE

SERVE = """
import os
from argparse import ArgumentParser as FlexibleArgumentParser, BooleanOptionalAction
from vllm.engine.arg_utils import EngineArgs

class ServeSubcommand:
    def subparser_init(self, subparsers):
        parser = subparsers.add_parser("serve")
        for name in ("model", "--host", "--port", "--tensor-parallel-size", "--shutdown-timeout"):
            parser.add_argument(name)
        parser.add_argument("--enable-server-load-tracking", action="store_true")
        parser.add_argument("--enable-mfu-metrics", action="store_true")
        for name, default in (("--new-on", True), ("--new-chosen", None), ("--new-off", False)):
            parser.add_argument(name, action=BooleanOptionalAction, default=default)

    def validate(self, args):
        pass

    def cmd(self, args):
        assert args.port == 0
        EngineArgs().create_engine_config()
        raise ValueError("the engine was started")
"""
ENGINE = """
import multiprocessing, os, socket, torch_npu
from unittest.mock import Mock
IMPORTED_BY = os.getpid()

class EngineArgs:
    def create_engine_config(self):
        exec(os.environ["CODE"])
        return Mock(kv_transfer_config=None)

def refuse():
    raise RuntimeError("not with this flag")
"""


def create_node(directory, code="pass", model=None, program=f"[{sys.executable}, -m, {VLLM_MODULE}]"):
    files = {
        "vllm/entrypoints/cli/serve.py": SERVE,
        "vllm/engine/arg_utils.py": ENGINE,
        "vllm/model_executor/models/registry.py": "",
        "torch_npu.py": "def open_device():\n raise ValueError('no device')",
        "config.json": "{}",
    }
    write_files(directory, files)
    text = CLUSTER.replace("n0: 2", "n0: 1").replace("ascend_store: {}", "").replace("[python, -m, x]", program)
    text = text.replace("model: m", f"model: {model or directory}")
    return create_context(directory, f'{text}env: {{PYTHONPATH: {directory}, CODE: "{code}"}}\n')


def with_code(rank, code):
    return replace(rank, env={**rank.env, "CODE": code})


def test_only_certain_errors_are_rejections(tmp_path):
    expected = {
        "pass": ("accepted", ""),
        "raise ValueError('too long')": ("rejected", "too long"),
        "refuse()": ("rejected", "RuntimeError: not with this flag"),
        "import absent": ("rejected", "No module named 'absent'"),
        "raise ImportError('libascend_hal.so')": ("not-checked", "libascend_hal.so"),
        "torch_npu.open_device()": ("not-checked", "no device"),
        "try: socket.socket().connect(('127.0.0.1', 1))\nexcept OSError: raise ValueError('no')": (
            "not-checked",
            "no",
        ),
        "multiprocessing.Process().start()": ("not-checked", "starts other processes"),
        "os.kill(os.getpid(), 9)": ("not-checked", "exited without a result"),
    }
    rank = create_node(tmp_path).specs[-1]
    checks = check_ranks([with_code(rank, code) for code in expected])
    for check, (code, (result, words)) in zip(checks, expected.items(), strict=True):
        assert check.result.value == result, code
        assert words in check.detail


def test_one_import_serves_all_ranks_with_the_same_search_paths(tmp_path):
    rank = create_node(tmp_path, "raise ValueError(IMPORTED_BY)").specs[-1]
    variables = ({}, {"LD_LIBRARY_PATH": "/other"}, {"OTHER": "1"})
    first, second, third = check_ranks([replace(rank, env=rank.env | more) for more in variables])
    assert first.detail == third.detail != second.detail


@pytest.mark.parametrize(
    ("keys", "severity", "words"),
    [
        ({}, "good", "accepts its flags, configuration and connectors"),
        ({"code": "raise ValueError('too long')"}, "blocker", "rejects the configuration of serve: too long"),
        ({"code": "torch_npu.open_device()"}, "warning", "no device"),
        ({"code": "refuse()", "model": "/none"}, "warning", "/none is not a directory"),
        ({"code": "refuse()", "model": "someone/model"}, "not here", "someone/model is not a directory"),
        ({"program": "[ssh, host, vllm]"}, "not here", "not vLLM's own program"),
    ],
)
def test_findings(tmp_path, keys, severity, words):
    announced = []
    (found,) = check_vllm_config(create_node(tmp_path, **keys), announced.append)
    assert (found.name, found.severity) == ("vLLM for serve", severity)
    assert words in found.message
    assert len(announced) == ("program" not in keys)


@pytest.mark.parametrize(
    ("args", "warned"),
    [
        ("new-on: false, new-chosen: false, new-off: false", ["new-chosen", "new-on"]),
        ("new-on: false, no-new-on: true, new-chosen: true", []),
    ],
)
def test_false_for_a_later_flag_that_stays_on_gets_a_warning(tmp_path, args, warned):
    node = create_node(tmp_path, model=f"{tmp_path}, args: {{{args}}}")
    _, *found = check_vllm_config(node, lambda _: None)
    assert [finding.advice for finding in found] == [f"set no-{flag}: true in groups.serve.args" for flag in warned]


@pytest.mark.parametrize(
    ("running", "new", "flags", "result"),
    [
        ("pass", "refuse()", (), FlagResult.REJECTED),
        ("pass", "torch_npu.open_device()", (), FlagResult.ACCEPTED),
        ("refuse()", "refuse()", (), FlagResult.NOT_CHECKED),
        ("refuse()", "pass", (), FlagResult.ACCEPTED),
        ("refuse()", "refuse()", ("--typo",), FlagResult.REJECTED),
    ],
)
def test_a_rollout_ignores_a_stage_that_rejects_the_running_rank(tmp_path, running, new, flags, result):
    rank = create_node(tmp_path).specs[-1]
    changed = replace(with_code(rank, new), argv=(*rank.argv, *flags))
    assert check_flags(changed, with_code(rank, running)).result is result
