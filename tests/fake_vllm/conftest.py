"""The engines of a test."""

from __future__ import annotations

import contextlib
import ctypes
import tempfile
from pathlib import Path

import pytest

from tests.fake_vllm.servers import LAB, VllmLab

PR_SET_CHILD_SUBREAPER = 36


@pytest.fixture(scope="module", autouse=True)
def _subreaper():
    """Adopt orphaned processes, so that they can be reaped."""
    prctl = ctypes.CDLL(None).prctl
    prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    yield
    prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


@contextlib.contextmanager
def engines(kind):
    if kind == "vllm" and not LAB:
        pytest.skip("YRNODE_VLLM_LAB names no vLLM installation")
    with tempfile.TemporaryDirectory(prefix="yre") as directory:
        lab = VllmLab(kind, Path(directory))
        try:
            yield lab
        finally:
            lab.close()


@pytest.fixture
def vllm_lab(request):
    """Engines of one test, of the kind in the parameter, by default the fake one."""
    with engines(getattr(request, "param", "fake")) as lab:
        yield lab


@pytest.fixture(scope="module")
def shared_engine(request, _subreaper):
    """One ready engine with load tracking, for tests that do not harm it."""
    with engines(getattr(request, "param", "fake")) as lab:
        flags = ["--enable-server-load-tracking", "--block-size", 128, "--enable-prefix-caching"]
        env = {"MARK": "of-this-rank", "VLLM_WORKER_MULTIPROC_METHOD": "spawn"}
        yield lab.start(*flags, env=env).ready()
