"""`yrnode check` loads the datasystem's library for NPUs, and never blocks because of it."""

import shutil
import sys

import psutil
import pytest

from tests.programs.preflight.contexts import CLUSTER, create_context, write_files
from yrnode.programs.vllm.preflight import npus
from yrnode.programs.vllm.preflight.device_plugin import check_device_plugin


@pytest.mark.parametrize(
    ("sdk", "has_library", "has_npus", "severity", "words"),
    [
        pytest.param(None, False, True, "warning", "libascendcl.so: cannot open", id="the real one without CANN"),
        pytest.param(None, False, False, "not here", "no NPU", id="the same without an NPU"),
        ("HeteroClient = None", True, True, "good", "loads; no copy was tried"),
        ("HeteroClient = None", False, True, "warning", "this build of the datasystem does not include it"),
        ("import os; os._exit(1)", True, True, "warning", "gave no result"),
        ("raise ImportError", True, True, "not here", "cannot import the SDK"),
    ],
)
def test_findings(tmp_path, monkeypatch, sdk, has_library, has_npus, severity, words):
    monkeypatch.setattr(npus, "has_npus", lambda _: has_npus)
    if sdk is not None:
        write_files(tmp_path, {"yr/datasystem/__init__.py": sdk})
    if has_library:
        shutil.copy(psutil._psutil_linux.__file__, tmp_path / "yr/datasystem/libacl_plugin.so")
    text = CLUSTER.replace("[python,", f"[{sys.executable},") + f"env: {{PYTHONPATH: {tmp_path}}}\n"
    (found,) = check_device_plugin(create_context(tmp_path, text))
    assert (found.severity, found.advises_against_cache) == (severity, severity == "warning")
    assert words in found.message
