"""A real stack from a cluster file of 1140e47. `reload` and SIGHUP compare that file, and change nothing."""

import json
import signal

import pytest

from tests.support.node import cluster_text, yrnode

pytestmark = pytest.mark.long


def test_reload_reports_what_differs_and_changes_nothing():
    text = cluster_text(1, ", standin-load-time: 0.1", "checks: {worker.key: {period: 2s}}\nenv_from: [./env.sh]")
    text = text.replace("yrnode.fake_vllm", "yrnode.demo.engine")
    with yrnode(text, start=False) as node:

        def reload(new_text):
            node.config.write_text(new_text)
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
        assert reload(text) == (0, same)

        code, answer = reload(text.replace("state_dir: ./state", "state_dir: ./other"))
        assert (code, answer["stranded"]) == (0, ["state_dir"])
        code, answer = reload(f"{text}colour: blue\n")
        assert (code, "colour" in answer["error"]) == (2, True)
        node.process.send_signal(signal.SIGHUP)
        node.wait("the error in the log", lambda: "colour" in node.output.read_text())

        change = {"key": "groups.serve.args.seed", "old": None, "new": "5"}
        assert reload(text.replace("standin-", "seed: 5, standin-")) == (0, same | restart | {"changed": [change]})
        node.process.send_signal(signal.SIGHUP)
        node.wait("the change in the log", lambda: "groups.serve.args.seed" in node.output.read_text())

        script.write_text("export A=2\n")
        assert reload(text) == (0, same | restart)
        assert (node.pids(), node.status()["config"]["revision"]) == (pids, 1)
