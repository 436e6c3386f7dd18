"""yrnode or a program refuses settings that cannot work, until the operator corrects or accepts them."""

import json
import os
import signal
import sys

import pytest

from tests.programs.preflight.contexts import install_distribution, write_files
from tests.programs.preflight.test_known_faults import C8, with_connector
from tests.programs.preflight.test_page_size import DSCLI
from tests.programs.preflight.test_warn_only import read_setting
from tests.scenarios.ranks.observations import find_problem, wait_for_new_process, wait_for_problem, write_script
from tests.support.cluster_file import node_file
from tests.support.node import RunningNode, manage, yrnode
from tests.support.rank_client import ask, check
from tests.support.releases import VERSION_0_6_0, build_release
from tests.support.revisions import apply_changes, change_file, get_target, run_command, wait_for_target
from tests.support.routed_node import Node, routed_file
from tests.support.waiting import scale
from yrnode.programs.vllm.preflight import known_faults
from yrnode.programs.vllm.preflight.known_faults import C8_CACHE

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("quick_commands")]
RANK = "rank/serve/0"


def create_faulty_file(directory):
    """The fake vLLM, in a Python that seems to have vllm-ascend 0.23."""
    script = f"#!{sys.executable}\nimport runpy\nrunpy.run_module('yrnode.fake_vllm', run_name='__main__')\n"
    write_files(directory, {"vllm": script})
    (directory / "vllm").chmod(0o755)
    write_files(directory / "model", C8)
    install_distribution(directory / "site", "vllm-ascend", "0.23.0")
    changes = {"bin.vllm": str(directory / "vllm"), "env.PYTHONPATH": str(directory / "site")}
    changes["groups.serve.model"] = str(directory / "model")
    return node_file(1, **with_connector("OffloadingConnector", "kv_both")).changed(changes)


def list_refusals(node):
    return [problem for problem in node.status().get("problems", ()) if problem["kind"] == "refused-settings"]


def read_severities(node):
    checks = json.loads(node.cli("check", "--quick", "-o", "json").stdout)["checks"]
    return [check["severity"] for check in checks if check["name"] == known_faults.NAME]


def test_a_first_start_is_refused_until_the_operator_accepts_the_fault(tmp_path):
    with manage(RunningNode(create_faulty_file(tmp_path))) as node:
        assert node.process.wait(scale(60)) == 2
        assert C8_CACHE.cure in node.output.read_text()
        assert read_severities(node) == ["blocker"]
        change_file(node, {"warn_only": [known_faults.NAME]})
        node.start()
        node.wait_ready()


@pytest.mark.windows({f"yrnode.node.runner.host_watch.{name}": 2.0 for name in ("PERIOD_S", "SHORT_PERIOD_S")})
def test_a_file_that_an_earlier_release_has_served_starts_until_it_changes(tmp_path):
    node = RunningNode(create_faulty_file(tmp_path))
    node.program = build_release(VERSION_0_6_0) / "yrnode"
    with manage(node, ready=True):
        wait_for_target(node, "serve", good=1)
        # This revision needs no rollout, so the group's record never names it.
        apply_changes(node, {"restarts.max_delay": "3s"})
        node.kill_everything()
        node.program = RunningNode.program
        assert read_severities(node) == ["warning"]
        node.start()
        node.wait_ready()
        (problem,) = node.wait("the problem", lambda: list_refusals(node))
        assert C8_CACHE.cure in json.dumps(problem)
        assert node.status()["config"]["rejected"] == {}

        served = node.config.read_text()
        for changes in ({"restarts.max_delay": "4s"}, {"groups.serve.args.max-num-seqs": "7"}):
            change_file(node, changes)
            assert read_severities(node) == ["blocker"]
            assert C8_CACHE.cure in run_command(node, "apply", code=1)
            assert read_severities(node) == ["blocker"]
        assert C8_CACHE.cure in run_command(node, "rollout", code=1)

        killed = node.pids()[RANK]
        os.kill(killed, signal.SIGKILL)
        wait_for_new_process(node, RANK, killed)
        node.wait_ready()
        assert get_target(node, "serve")["revision"] == 1

        node.config.write_text(served)
        run_command(node, "apply")
        apply_changes(node, {"groups.serve.args.kv-transfer-config": False}, "--rollout")
        node.wait("the end of the problem", lambda: not list_refusals(node), 90)


def test_warn_only_allows_the_rollout_of_flags_that_vllm_rejects():
    with yrnode(node_file(1), ready=True) as node:
        node.wait_for_etcd()
        pids = node.pids()
        change_file(node, {"groups.serve.args.max-num-seqz": 1})
        refused = node.cli("apply", "--rollout", "--yes")
        assert read_setting(refused.stdout + refused.stderr) == "warn_only: [vLLM for serve]"
        apply_changes(node, {"warn_only": ["vLLM for serve"]})
        assert node.pids() == pids
        run_command(node, "rollout", code=1)
        assert node.pids().get(RANK) != pids[RANK]


def test_warn_only_lets_a_worker_try_with_too_little_memory_and_its_page_size_is_named(tmp_path):
    dscli = write_script(tmp_path / "dscli", DSCLI)
    with yrnode(node_file(1, cache=True).changed({"bin.dscli": dscli}), start=False) as node:
        done = node.cli("check", "--quick", "-o", "json")
        (blocker,) = json.loads(done.stdout)["host"]
        assert (done.returncode, "warn_only: [page size]" in blocker) == (1, True)
        change_file(node, {"datasystem.shared_memory": "900TB", "warn_only": ["memory"]})
        node.start()
        node.wait("the attempt", lambda: node.component("worker").get("last_failure"))
        node.wait("the cause", lambda: "this host's page size" in json.dumps(node.status().get("problems")))
        assert "this host's page size" in node.cli("status").stdout


def test_an_unknown_worker_flag_fails_it_without_a_retry():
    with yrnode(node_file(cache=True).changed({"datasystem.args.foo_bar": 1})) as node:
        node.wait("failed", lambda: node.component("worker").get("state") == "failed")
        worker = node.component("worker")
        assert "foo_bar" in worker["reason"] + worker["last_failure"]["detail"]
        assert worker["restarts"] == 0
        assert node.component(RANK)["state"] == "stopped"
        assert "worker" in " ".join(node.status()["components"][RANK]["waiting_for"])


def write_wrapper(path, assignment=""):
    """The shell stays as the main process, so only the environment of its children changes."""
    start = f'{assignment} {sys.executable} -m yrnode.fake_vllm "$@" &'
    # Without the trap, vLLM would get no SIGTERM, and each stop would last for its whole grace period.
    return write_script(path, f"{start}\ntrap 'kill $!; wait' TERM\nwait $!")


def test_a_wrapper_that_drops_the_plugins_fails_new_revisions_and_is_reported_for_one_that_has_served(tmp_path):
    dropping, message = "VLLM_PLUGINS=ascend", "a wrapper of vllm drops yrnode_resumption"
    wrapper = write_wrapper(tmp_path / "vllm", dropping)
    file = routed_file({"serve": {}}, {"kind": "relay", "groups": ["serve"]})
    with manage(Node(file.changed({"bin.vllm": wrapper}), "n0")) as node:
        node.wait("the failure", lambda: node.component(RANK).get("state") == "failed")
        assert message in node.cli("status").stdout
        assert RANK not in [event["target"] for event in node.find_events("ready")]
        write_wrapper(wrapper)
        run_command(node, "restart", "serve")
        node.wait_ready()
        assert check(node, "plugins", RANK)[0] == "ok"
        wait_for_target(node, "serve", good=1)

        other = write_wrapper(tmp_path / "other", dropping)
        assert message in apply_changes(node, {"bin.vllm": other}, "--rollout", code=1)
        node.wait_members(serve="in")
        apply_changes(node, {"bin.vllm": wrapper})

        write_wrapper(wrapper, dropping)
        run_command(node, "restart", "serve")
        wait_for_problem(node, "unprotected")
        node.wait_members(serve="in")
        assert message in node.cli("status").stdout
        assert ask(node.router, scale(60))["choices"]

        pid = node.pids()[RANK]
        apply_changes(node, {"warn_only": ["plug-ins"]})
        node.wait("the end of the problem", lambda: not find_problem(node, "unprotected"))
        assert node.pids()[RANK] == pid
