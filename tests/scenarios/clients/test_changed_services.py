"""A service on two real nodes is added, changed, moved and removed while a group that needs it keeps running."""

from __future__ import annotations

import sys
from typing import Any

import pytest

from tests.support.changing_cluster import ChangingCluster, changing_cluster, get_config
from tests.support.cluster_file import REMOVED
from tests.support.revisions import read_command_line, run_command

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("quick_commands")]
WEB = "service/web"


def test_a_service_is_added_changed_moved_and_removed() -> None:
    with changing_cluster(2, {"n1": 1}) as c:
        c.start()
        c.wait_for_target(good=1)
        ranks = c.pids("rank")
        c.run_steps(add, change, fail_and_return, move, remove)
        assert c.pids("rank") == ranks


def wait_for_service(c: ChangingCluster, revisions: dict[str, int], **expected: object) -> None:
    """Until every node reports that it is ready on exactly these nodes, with these revisions."""
    items = {"progress": "ready", **expected}.items()

    def has_settled(config: dict[str, Any]) -> bool:
        targets = [target for target in config.get("targets", ()) if target["name"] == WEB]
        found = {target["node"]: target["revision"] for target in targets}
        return found == revisions and all(items <= target.items() for target in targets)

    c.wait_for_config()
    c.wait(f"{WEB} with {revisions}", lambda: all(has_settled(get_config(node)) for node in c.list_running()), 120)


def set_arguments(c: ChangingCluster, *words: str) -> None:
    c.change({"services.web.argv": [sys.executable, "-m", "http.server", c.port + 1, "--bind", "<address>", *words]})


def add(c: ChangingCluster) -> None:
    web = {"nodes": ["n0", "n1"], "check": f"tcp://<address>:{c.port + 1}", "needed_by": ["serve"]}
    c.change({"services.web": web})
    set_arguments(c, "--directory", "/nonexistent/one")
    assert "starts now on n0, n1" in c.apply()
    wait_for_service(c, {"n0": 2, "n1": 2}, good=2)


def change(c: ChangingCluster) -> None:
    pids = c.pids(WEB)
    set_arguments(c, "--directory", "/nonexistent/two")
    assert f"needs a rollout of {WEB}" in c.apply()
    c["n1"].kill()
    c["n1"].start()
    wait_for_service(c, {"n0": 2, "n1": 2}, pending=True)
    assert c.pids(WEB) == pids
    output = run_command(c["n1"], "rollout")
    assert output.index(f"{WEB} on n0: ready with revision 3") < output.index(f"{WEB} on n1: restarting")
    assert ["/nonexistent/two" in read_command_line(pid) for pid in c.pids(WEB).values()] == [True, True]


def fail_and_return(c: ChangingCluster) -> None:
    set_arguments(c, "--unknown", "/nonexistent/two")
    c.apply()
    assert f"{WEB} on n0 rolls back to revision 3" in run_command(c["n0"], "rollout", code=1)
    wait_for_service(c, {"n0": 3, "n1": 3})
    assert f"skipping {WEB}" in run_command(c["n0"], "rollout")


def move(c: ChangingCluster) -> None:
    set_arguments(c, "--directory", "/nonexistent/two")
    c.change({"services.web.nodes": ["n1"]})
    c.apply()
    pid = c["n1"].pids()[WEB]
    assert f"{WEB} on n0: removed" in run_command(c["n0"], "rollout")
    assert c.pids(WEB) == {f"n1 {WEB}": pid}
    c.change({"services.web.nodes": ["n0"]})
    assert "starts now on n0" in c.apply()
    run_command(c["n0"], "rollout")
    wait_for_service(c, {"n0": 6})


def remove(c: ChangingCluster) -> None:
    c.change({"services": REMOVED})
    c.apply()
    # The next daemon has only what n0 publishes.
    c["n1"].kill()
    c["n1"].start()
    wait_for_service(c, {"n0": 6}, removed=True)
    assert f"{WEB} on n0: removed" in run_command(c["n1"], "rollout")
    wait_for_service(c, {})
    assert not c.pids(WEB)
