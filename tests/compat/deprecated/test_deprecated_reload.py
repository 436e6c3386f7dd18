"""A real stack from a cluster file of 1140e47. `reload` and SIGHUP compare that file, and change nothing."""

import json
import signal

import pytest

from tests.support.cluster_file import node_file
from tests.support.node import yrnode

pytestmark = pytest.mark.long


def test_reload_reports_what_differs_and_changes_nothing():
    file = node_file(
        1,
        args={"standin-load-time": 0.1},
        env_from=["./env.sh"],
        bin={"vllm": ["python", "-m", "yrnode.demo.engine"]},
    )
    with yrnode(file, start=False) as node:

        def reload(changes):
            node.config.write_text(str(file.changed(changes)))
            done = node.cli("reload", "-o", "json")
            return done.returncode, json.loads(done.stdout)

        script = node.dir / "env.sh"
        script.write_text("export A=1\n")
        node.start()
        node.wait_ready(180)
        pids = node.pids()
        manager = {"by": "", "pid": node.process.pid, "unit": "", "user": False}
        same = {"file": str(node.config), "node": "n0", "runs": manager}
        same |= {"changed": [], "components": {}, "groups": [], "stranded": []}
        restart = {"components": {"n0": ["rank/serve/0"]}, "groups": ["serve"]}
        assert reload({}) == (0, same)

        code, answer = reload({"state_dir": "./other"})
        assert (code, answer["stranded"]) == (0, ["state_dir"])
        code, answer = reload({"colour": "blue"})
        assert (code, "colour" in answer["error"]) == (2, True)
        node.process.send_signal(signal.SIGHUP)
        node.wait("the error in the log", lambda: "colour" in node.output.read_text())

        change = {"key": "groups.serve.args.seed", "old": None, "new": "5"}
        assert reload({change["key"]: 5}) == (0, same | restart | {"changed": [change]})
        node.process.send_signal(signal.SIGHUP)
        node.wait("the change in the log", lambda: "groups.serve.args.seed" in node.output.read_text())

        script.write_text("export A=2\n")
        assert reload({}) == (0, same | restart)
        assert (node.pids(), node.status()["config"]["revision"]) == (pids, 1)
