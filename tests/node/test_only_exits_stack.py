"""`restarts.only_exits` changes with `apply`, and leaves a hang to the operator."""

import os
import signal

import pytest

from tests.support.cluster_file import node_file
from tests.support.node import yrnode
from tests.support.rank_client import generation


@pytest.mark.long
@pytest.mark.timeout(300)
def test_a_frozen_rank_restarts_only_when_the_switch_is_off():
    file = node_file()
    with yrnode(file, ready=True) as node:

        def apply(only_exits):
            (node.dir / "cluster.yaml").write_text(str(file.changed({"restarts.only_exits": only_exits})))
            assert node.cli("apply", "--yes").returncode == 0

        pids = node.pids()
        apply(True)
        node.wait("the notice", lambda: any(n["kind"] == "only-exits" for n in node.status()["config"]["notices"]))
        assert not any(target["pending"] for target in node.status()["config"]["targets"])
        assert "restarts.only_exits is on" in node.cli("drill", "freeze", "rank/serve/0", "--yes").stderr
        os.kill(pids["rank/serve/0"], signal.SIGSTOP)
        node.wait("the verdict", lambda: any(p["kind"] == "restart-withheld" for p in node.status()["problems"]))
        text = node.cli("status").stdout
        assert "NOT SERVING" in text
        assert "yrnode restart serve" in text
        assert node.pids() == pids
        apply(False)
        node.wait("the restart", lambda: generation(node) == 2 and node.status()["ready"])
