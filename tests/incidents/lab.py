"""Compare what each node shows with what an operator should see."""

from __future__ import annotations

import json
import shlex
import subprocess
import traceback
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import pytest

from tests.incidents.machines import NODES, ROUTER_PORT, Machines
from tests.support.etcd import ETCDCTL
from tests.support.keys import reset_failures
from tests.support.waiting import scale, wait_until

Json = dict[str, Any]
DECODE = ("n1 rank/decode/0", "n2 rank/decode/1")
WORKERS = tuple(f"{name} worker" for name in NODES)
ONE_MACHINE = {"one_machine": True, "cache": True}
ALL_DECODE = ("n0 rank/decode/0", "n0 rank/decode/1")
"""`DECODE` on one machine."""


def own_row(failure: str) -> Callable[[Any], Any]:
    """Mark the test of a row of docs/reference/failures.md that builds its own cluster."""

    def mark(test: Any) -> Any:
        test.failure = failure
        return test

    return mark


def row(failure: str, **settings: Any) -> Callable[[Any], Any]:
    """Mark the test of a row of docs/reference/failures.md. `settings` replace those of its file.

    Neighbouring tests with the same settings share a cluster.
    """
    case = pytest.param(settings, id="short", marks=pytest.mark.long)
    with_lab = pytest.mark.parametrize("lab", [case], indirect=True)

    def mark(test: Any) -> Any:
        test.failure = failure
        return pytest.mark.timeout(900)(with_lab(test))

    return mark


def _get_place(cause: Json) -> str:
    return " on ".join(filter(None, (cause["component"], cause["node"])))


def _get_cause(incident: Json) -> tuple[str, str]:
    return incident["kind"], ", ".join(map(_get_place, incident["culprits"]))


@dataclass(frozen=True)
class Incident:
    """The only open one. `advice`: its kind and node, unless those of the culprit. `text`: anywhere in it."""

    kind: str
    culprit: str
    affected: str
    advice: str = ""
    action_needed: bool = False
    text: str = ""

    def check(self, status: Json) -> Json:
        assert [_get_cause(incident) for incident in status["incidents"]] == [(self.kind, self.culprit)]
        incident = status["incidents"][0]
        advice = incident["advice"]
        assert ", ".join(incident["affected"]) == self.affected
        assert self.text in json.dumps(incident)
        assert advice["action_needed"] == self.action_needed
        # A start that the test holds becomes slow after some time.
        if advice["kind"] != "slow-recovery" or "device-busy" in self.advice:
            expected = self.advice or f"{self.kind} on {self.culprit.rpartition(' ')[2] or 'any node'}"
            assert f"{advice['kind']} on {advice['values']['node']}" == expected
        return incident


@dataclass(frozen=True)
class Problem:
    """One of the problems, while no incident is open. `text`: anywhere in it."""

    kind: str
    place: str = ""
    action_needed: bool = False
    text: str = ""

    def check(self, status: Json) -> Json:
        assert status["incidents"] == []
        problems = {(problem["kind"], _get_place(problem)): problem for problem in status["problems"]}
        assert (self.kind, self.place) in problems
        problem = problems[self.kind, self.place]
        assert self.text in json.dumps(problem)
        assert problem["advice"]["action_needed"] == self.action_needed
        return problem


class ObservedMachines(Machines):
    is_reusable, timeout_s = False, 120.0

    def begin_test(self) -> None:
        self.is_reusable = False
        self._shown: dict[str, Json] = {}
        self._printed: dict[str, object] = {}
        self._incidents: dict[str, tuple[str, str]] = {}
        self.wait_ready(240)
        self.expect("serving")
        self._reset_failures()
        self._pids, self._history = self.pids(), {name: self._read_history(name) for name in self.nodes}

    def _reset_failures(self) -> None:
        """Otherwise the faults of several tests are reported as repeated failures."""
        for name, group in (("n0", "prefill"), (self.settings.nodes[-1], "decode")):
            if self[name].status()["groups"][group]["failures"]:
                with self[name].namespace.entered():
                    reset_failures(self[name], group)
        for name in self.nodes:
            for component, old in self[name].status()["components"].items():
                if old["failures"] > 1 and not old["group"]:
                    self.run(name, "restart", component)
                    self.wait("the restart", lambda n=name, c=component, pid=old["pid"]: self[n].pids()[c] != pid)
                    self.expect("serving")

    def _read_history(self, name: str) -> dict[str, Json]:
        return {incident["name"]: incident for incident in json.loads(self[name].get("/incidents")[1])}

    def _retry(self, check: Callable[[], None]) -> None:
        errors = []

        def passes() -> bool:
            try:
                check()
            except AssertionError as error:
                errors.append(error)
                return False
            return True

        def report() -> str:
            return "".join([*traceback.format_exception(errors[-1]), self.tail()])

        wait_until(passes, self.timeout_s, report, pause_s=0.25)

    def _read_status(self, name: str) -> Json:
        """Also print each change, for the report of a failed test."""
        status = self[name].status()
        assert "service" in status, f"{name} does not answer"
        items = [*status["incidents"], *status["problems"]]
        outline = status["service"]["state"], [(i["kind"], i.get("cause"), i["advice"]["text"]) for i in items]
        if self._printed.get(name) != outline:
            self._printed[name] = outline
            print(status["at"][11:21], name, status["service"]["headline"])
            for item in items:
                text = item.get("text") or f"{item['name']} {item['affected']} {item['cause']}"
                print(f"    {name} {item['kind']}: {text} -> {item['advice']['text']}")
        return status

    def expect(self, state: str, item: Incident | Problem | None = None, on: Sequence[str] = ()) -> None:
        """Wait until these or all nodes have this headline, and show the item. Without one, nothing may be wrong."""
        on = on or self.settings.nodes

        def check() -> None:
            for name, status in {name: self._read_status(name) for name in on}.items():
                assert status["service"]["state"] == state, name
                assert status["service"]["headline"].startswith(state.upper().replace("-", " "))
                assert not (status["ready"] and state == "not-serving"), f"{name} is ready"
                if item is None:
                    assert (status["incidents"], status["problems"], status["reasons"]) == ([], [], []), name
                else:
                    self._shown[name] = item.check(status)
            if isinstance(item, Incident):
                assert len({self._shown[name]["name"] for name in on}) == 1
                self._incidents[self._shown[on[0]]["name"]] = item.kind, item.culprit

        self._retry(check)

    def run_advice(self, name: str, beginning: str) -> None:
        """Run the advised commands that begin like this, as the node has last shown them."""
        commands = [command for command in self._shown[name]["advice"]["commands"] if command.startswith(beginning)]
        assert commands, self._shown[name]["advice"]
        for program, *words in map(shlex.split, commands):
            if program == "yrnode":
                self.run(name, *words)
            else:
                assert program == "etcdctl"
                subprocess.run([*self[name].namespace.prefix, ETCDCTL, *words], check=True, timeout=scale(60))

    def expect_recovery(self, *restarted: str) -> None:
        """Wait until requests are served. No other component may have restarted, and the history of each node may
        have only the expected incidents."""

        def check_restarts() -> None:
            for name in self.nodes:
                self._read_status(name)
            assert {name for name, pid in self.pids().items() if pid != self._pids[name]} == set(restarted)

        def check_history() -> None:
            found = {
                (key, incident["state"], _get_cause(incident))
                for name in self.nodes
                for key, incident in self._read_history(name).items()
                if key not in self._history[name]
            }
            assert found == {(key, "closed", cause) for key, cause in self._incidents.items()}

        self._retry(check_restarts)
        self.expect("serving")
        self["n0"].complete("served again", ROUTER_PORT)
        self._retry(check_history)
        check_restarts()
        self.is_reusable = True
