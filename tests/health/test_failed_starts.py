"""A real node gets past damaged compiled files, and names what has changed since its group has served."""

import os
import signal
from pathlib import Path

import pytest

from tests.support.cluster_file import node_file
from tests.support.node import yrnode
from tests.support.vllm_package import install_fake_vllm

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

START = """case "$*" in serve*--port*)
  echo "$VLLM_CACHE_ROOT" >> {directory}/roots
  if [ -e "$VLLM_CACHE_ROOT/damaged" ] || [ -e {directory}/broken ]; then
    echo "SyntaxError: invalid syntax"; exit 1
  fi
esac
"""


def test_damaged_files_and_then_a_changed_host(tmp_path: Path) -> None:
    program = install_fake_vllm(tmp_path, "0.32.0")
    program.write_text(program.read_text().replace("FAKE", START.format(directory=tmp_path) + "FAKE", 1))
    with yrnode(node_file(ranks=1).changed({"bin.vllm": program}), ready=True) as node:

        def list_roots() -> list[str]:
            return (tmp_path / "roots").read_text().split()

        def find_advice() -> str:
            texts = (incident["advice"]["text"] for incident in node.status().get("incidents", ()))
            return next((text for text in texts if "compiled files has failed" in text), "")

        (shared,) = list_roots()
        Path(shared, "damaged").touch()
        os.kill(node.component("rank/serve/0")["pid"], signal.SIGKILL)
        node.wait("the kept directory", lambda: list(Path(shared).parent.glob("*/kept")))
        *earlier, own = list_roots()
        assert earlier == [shared] * 3
        assert Path(shared, "damaged").exists()
        assert "empty directory" in str(node.find_events("group-restarting")[-1])
        assert "pending" not in node.cli("status").stdout

        node.stop()
        (tmp_path / "broken").touch()
        (tmp_path / "lib/python3.11/site-packages/numpy-9.0.dist-info").mkdir()
        program.touch()
        node.start()
        advice = node.wait("the advice", find_advice, 120)
        assert f"before; changed since: numpy none -> 9.0, {program};" in advice
        (tmp_path / "broken").unlink()
        node.wait_ready()
        assert [root == own for root in list_roots()[4:8]] == [True, True, False, True]
