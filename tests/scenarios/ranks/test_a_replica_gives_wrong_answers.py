"""Real nodes behind the relay, whose fake vLLM begins to generate nonsense."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.support.cluster import RunningCluster, cluster
from tests.support.cluster_file import cluster_file, fake_group, free_everywhere
from tests.support.rank_client import wait_for_first_rounds
from tests.support.relayed_node import build_fake_stage
from tests.support.revisions import apply_changes, run_command, wait_for_target
from tests.support.steady_client import SteadyClient
from yrnode.demo.client import stream_events
from yrnode.policy.ranks.collapses import LEAVE_AFTER_S

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


class TwoGroups:
    """The first group runs on n0 with the relay, and the second one on n1."""

    def __init__(self, nodes: RunningCluster, names: list[str], directory: Path) -> None:
        self.nodes = nodes
        self.entry = nodes["n0"]
        self.places = dict(zip(names, nodes.nodes.values(), strict=True))
        self.directory = directory
        self.url = self.entry.status()["router"]["url"]

    def spoil(self, group: str, fault: str = "garbage") -> None:
        (self.directory / group / "0.engine").write_text(fault)

    def repair(self, group: str) -> None:
        (self.directory / group / "0.engine").unlink()

    def list_routed(self) -> list[str]:
        backends = self.entry.status()["router"]["backends"]
        return sorted(each["rank"].split("/")[1] for each in backends if each["state"] == "in")

    def list_restarts(self) -> list[str]:
        found = [event for node in self.places.values() for event in node.find_events("group-restarting")]
        return [event["target"] for event in sorted(found, key=lambda event: event["at"])]

    def count_events(self, kind: str) -> int:
        return len(self.entry.find_events(kind))

    def wait_for_problem(self, kind: str, text: str) -> None:
        def is_shown() -> bool:
            return any(each["kind"] == kind and text in each["text"] for each in self.entry.status()["problems"])

        self.nodes.wait(f"the problem {kind} with {text!r}", is_shown, 120)

    def wait_for_health(self) -> None:
        def is_healthy() -> bool:
            status = self.entry.status()
            return not status["problems"] and not status["incidents"] and self.list_routed() == sorted(self.places)

        self.nodes.wait("two healthy groups", is_healthy, 120)

    def assert_right_responses(self) -> None:
        for number in range(20):
            body = {"prompt": f"{number} {time.time_ns()}", "max_tokens": 4}
            events = stream_events(f"{self.url}/v1/completions", body)
            assert "!" not in "".join(choice["text"] for event in events for choice in event["choices"])


@contextmanager
def two_groups(directory: Path, groups: dict[str, Any], routing: dict[str, Any]) -> Iterator[TwoGroups]:
    first = free_everywhere(2, 8)
    placed = {}
    for number, (name, keys) in enumerate(groups.items()):
        (directory / name).mkdir()
        args = {**keys.get("args", {}), "fake-faults": directory / name}
        placed[name] = keys | fake_group({f"n{number}": 1}, first + 6 + number, args=args)
    router = {"node": "n0", "port": first + 4, "kind": "relay", **routing}
    file = cluster_file(2, first=first, groups=placed, router=router, checks={"rank.answers": {"period": "3s"}})
    with cluster(file, 2, ready=True) as nodes:
        running = TwoGroups(nodes, list(groups), directory)
        for name, node in running.places.items():
            wait_for_first_rounds(node, f"rank/{name}/0")
        running.wait_for_health()
        yield running


@pytest.fixture
def replicas(tmp_path: Path) -> Iterator[TwoGroups]:
    with two_groups(tmp_path, {"blue": {}, "green": {}}, {"groups": ["blue", "green"]}) as running:
        yield running


def test_a_collapsed_replica_restarts_once_and_then_stays_out(replicas: TwoGroups) -> None:
    added = replicas.count_events("backend-added")
    with SteadyClient(replicas.url, period_s=0.5) as client:
        replicas.spoil("green", "lasting garbage")
        replicas.wait_for_problem("model-collapsed", "a restart has not helped")
        replicas.assert_right_responses()
    client.assert_nothing_lost()
    assert (replicas.list_routed(), replicas.list_restarts()) == (["blue"], ["green"])
    assert replicas.count_events("backend-added") == added
    assert "rank/green/0 on n1 gives wrong answers" in replicas.entry.cli("incidents").stdout

    replicas.repair("green")
    replicas.wait_for_health()
    assert replicas.list_restarts() == ["green"]


def test_replicas_that_fail_together_stay_and_only_exits_prevents_a_restart(replicas: TwoGroups) -> None:
    replicas.spoil("blue")
    replicas.spoil("green")
    replicas.wait_for_problem("wrong-answers", "failed together with blue")
    replicas.wait_for_problem("wrong-answers", "failed together with green")
    time.sleep(LEAVE_AFTER_S + 2)
    assert (replicas.list_routed(), replicas.list_restarts()) == (["blue", "green"], [])
    assert replicas.count_events("backend-removed") == 0
    assert re.search(
        r'^yrnode_problems\{.*kind="wrong-answers".*\} 2', replicas.entry.get("/metrics")[1], re.MULTILINE
    )

    apply_changes(replicas.entry, {"restarts.only_exits": True})
    replicas.repair("blue")
    replicas.wait_for_problem("restart-withheld", "green")
    replicas.nodes.wait("the removal", lambda: replicas.list_routed() == ["blue"])
    replicas.assert_right_responses()
    assert replicas.list_restarts() == []


def test_a_revision_that_generates_nonsense_gets_no_client(replicas: TwoGroups, tmp_path: Path) -> None:
    (bad := tmp_path / "bad").mkdir()
    (bad / "0.engine").write_text("lasting garbage")
    wait_for_target(replicas.entry, "green", good=1)
    added = replicas.count_events("backend-added")
    apply_changes(replicas.entry, {"groups.green.args.fake-faults": bad})
    assert "gives wrong answers" in run_command(replicas.entry, "rollout", "--drain", "0s", code=1)
    wait_for_target(replicas.entry, "green", revision=1, progress="ready")
    # It was added only after the rollback.
    assert replicas.count_events("backend-added") == added + 1
    replicas.assert_right_responses()


def test_if_both_stages_fail_prefill_restarts_first(tmp_path: Path) -> None:
    groups = {
        "decode": build_fake_stage("consumer", {}, peer="prefill"),
        "prefill": build_fake_stage("producer", {}, peer="decode"),
    }
    with two_groups(tmp_path, groups, {"prefill": "prefill", "decode": "decode"}) as stages:
        # Otherwise the fake prefill would be back before decode has failed.
        apply_changes(stages.entry, {"restarts.only_exits": True})
        stages.spoil("prefill")
        stages.spoil("decode")
        stages.wait_for_problem("wrong-answers", "so does its prefill group")
        apply_changes(stages.entry, {"restarts.only_exits": False})
        stages.nodes.wait("both restarts", lambda: len(stages.list_restarts()) >= 2)
        stages.wait_for_health()
        assert stages.list_restarts() == ["prefill", "decode"]
        stages.assert_right_responses()
