"""`python -m bench.soak`: run the real stack with a light load and random failures, and check its invariants.

Exit code 0: all invariants held. 1: one was violated, and the report contains the events before. 2: wrong usage.
"""

from __future__ import annotations

import argparse
import json
import random
import signal
import sys
import time
from dataclasses import asdict
from pathlib import Path
from statistics import median
from typing import Any

from bench import soak_evaluation as evaluation
from bench import soak_report
from bench.soak_actions import Action, actions
from bench.soak_stack import Gauges, Load, Node, SharedMemory, look, urls

READY_S = 300.0
CLEAN_S = 20.0
"""How long helpers, leftovers and old processes may exist after a recovery."""
STEADY_S = 1.0
WARM_S = 120.0
PAUSE_S = (6.0, 14.0)
KILLS_UNTIL, KILLS_FROM = 0.2, 0.9
"""The daemon is restarted only in the first and the last part of a run, so that it runs long enough in between to
show a leak."""
HISTORY = 80


class Soak:
    """One run. `report` may be called at any time."""

    def __init__(self, minutes: float, seed: int) -> None:
        self.seed, self.wanted_s = seed, minutes * 60
        self.began = time.monotonic()
        self.node = Node()
        self.memory = SharedMemory(self.node)
        self.load: Load | None = None
        self.windows: list[evaluation.Window] = []
        self.quiet: list[list[Gauges]] = []
        self.rows: list[dict[str, Any]] = []
        self.broken: list[dict[str, Any]] = []
        self.stopping = False
        self._checked = self._seq = 0
        self._random = random.Random(seed)
        self._once = actions()
        self._random.shuffle(self._once)

    @property
    def part(self) -> float:
        return (time.monotonic() - self.began) / self.wanted_s

    def over(self) -> bool:
        return self.stopping or self.part >= 1.0

    def run(self) -> None:
        """Run until the time is over, it is interrupted, or the stack does not recover."""
        self.node.begin()
        try:
            status = self.node.wait_ready(READY_S)
        except AssertionError as e:
            self._record_failure("the start", [str(e)], 0)
            return
        self.load = Load(urls(status))
        self.load.start()
        before = self._settled()
        while not self.over():
            before = self._pause(before)
            if self.over():
                break
            after = self._act(self._next(), before)
            if after is None:
                break
            before = after

    def end(self) -> None:
        """Stop the load and the stack, and check for leftovers."""
        if self.load is not None:
            self.load.stop()
            self._check_requests("the end")
        code = self.node.end()
        found = [] if code in (0, None) else [f"the daemon exited with code {code}"]
        if code is None and not self.broken:
            found.append("no daemon was running")
        found += [f"still running: {line}" for line in self.node.left()]
        found += [f"left in /dev/shm: {name}" for name in self.memory.left()]
        found += [f"left socket: {p.name}" for p in self.node.dir.rglob("*") if p.is_socket()]
        if found:
            self._record_failure("the end", found, 0)

    def _next(self) -> Action:
        """Each action once, then random ones. In the middle part, none that restarts the daemon."""
        calm = KILLS_UNTIL <= self.part < KILLS_FROM
        if not calm:
            for action in self._once:
                if action.ends_daemon:
                    self._once.remove(action)
                    return action
        fit = [a for a in self._once if not (calm and a.ends_daemon)]
        if fit:
            self._once.remove(fit[0])
            return fit[0]
        return self._random.choice([a for a in actions() if not (calm and a.ends_daemon)])

    def _pause(self, before: dict[str, Any]) -> dict[str, Any]:
        """Wait without actions. Nothing may change, and the gauges are read."""
        until = time.monotonic() + self._random.uniform(*PAUSE_S)
        looks: list[Gauges] = []
        while time.monotonic() < until and not self.over():
            self.memory.look()
            if found := look(self.node):
                looks.append(found)
            time.sleep(1.0)
        self.quiet.append(looks)
        now = self._settled()
        self._check("a pause", evaluation.broken(before, now, evaluation.Contract()), self._since())
        self._check_requests("a pause")
        return now

    def _act(self, action: Action, before: dict[str, Any]) -> dict[str, Any] | None:
        """Perform the action. Return the status afterwards, None if the stack did not recover or the test should
        end."""
        since, helpers, began = self._since(), self.node.helpers(), time.monotonic()
        self._log(f"{action.name} …")
        # Without an end until the action is finished.
        self.windows.append(evaluation.Window(action.name, began, float("inf"), action.contract.may_fail))
        try:
            result = action.run(self.node)
        except Exception as e:
            # For example because the daemon does not respond.
            result = {"broken": [f"{action.name} failed: {e!r}"]}
        after = self._until_done(before, action)
        took = time.monotonic() - began
        if self.stopping:
            # The interruption may have ended a drill.
            return None
        found = [*result.pop("broken"), *evaluation.broken(before, after, action.contract)]
        found += self._leftovers(helpers if action.contract.new_daemon else [])
        self.windows[-1] = evaluation.Window(action.name, began, time.monotonic(), action.contract.may_fail)
        self.rows.append(
            {"at_s": round(began - self.began, 1), "action": action.name, "took_s": round(took, 1)} | result
        )
        self._check(action.name, found, since)
        self._check_requests(action.name)
        self._log(f"{action.name}: {'FAILED: ' + '; '.join(found) if found else f'passed, {took:.1f} s'}")
        return after if after.get("ready") else None

    def _until_done(self, before: dict[str, Any], action: Action) -> dict[str, Any]:
        deadline = time.monotonic() + READY_S
        while time.monotonic() < deadline and not self.stopping:
            after = self._settled()
            fresh = not action.contract.new_daemon or after.get("started_at") != before["started_at"]
            if fresh and evaluation.done(before, after, action.contract):
                return after
            time.sleep(0.2)
        return self.node.status()

    def _settled(self) -> dict[str, Any]:
        """Wait until the stack is ready with unchanged processes for a moment. Return the last status."""
        deadline, since = time.monotonic() + 30.0, time.monotonic()
        last = self.node.status()
        while time.monotonic() < deadline and not self.stopping:
            time.sleep(0.2)
            now = self.node.status()
            if not now["ready"] or (last["ready"] and evaluation.changed(last, now)) or not last["ready"]:
                since = time.monotonic()
            last = now
            if time.monotonic() - since >= STEADY_S:
                break
        return last

    def _leftovers(self, helpers: list[Any]) -> list[str]:
        """Wait until all leftovers are removed. Return those that remain."""
        deadline = time.monotonic() + CLEAN_S
        while True:
            now = {p.pid: p for p in self.node.helpers()}
            marks = {one.mark for one in self.node.records()}
            found = [
                f"pid {pid} belongs to instance {m}, which has no record"
                for pid, m in self.node.marked().items()
                if m not in marks
            ]
            found += [f"left in /dev/shm: {name}" for name in self.memory.left()]
            found += [
                f"a helper of the previous daemon is still running: {p}"
                for p in helpers
                if _lives(p) and p.pid not in now
            ]
            if not found or time.monotonic() >= deadline:
                return found
            time.sleep(0.3)

    def _check_requests(self, when: str) -> None:
        done = (self.load.done if self.load is not None else [])[self._checked :]
        self._checked += len(done)
        bad = evaluation.outside(done, self.windows)
        words = [f"a request to {r.rank} failed, which no action allows: {r.error}" for r in bad]
        self._check(when, words, max(0, self._since() - HISTORY // 2))

    def _check(self, when: str, found: list[str], since: int) -> None:
        if found:
            self._record_failure(when, found, since)

    def _record_failure(self, when: str, found: list[str], since: int) -> None:
        """`since`: the number of the event after which the history begins."""
        code, body = self.node.get(f"/events?since={since}")
        events = json.loads(body) if code == 200 else []
        lines = [
            f"{time.strftime('%H:%M:%S', time.gmtime(e['at']))} {e['target']} {e['type']}: {e['message']}"
            for e in events[-HISTORY:]
        ]
        at = round(time.monotonic() - self.began, 1)
        self.broken.append(
            {"at_s": at, "when": when, "problems": found, "history": lines, "daemon": self.node.tail()[-1500:]}
        )

    def _since(self) -> int:
        """The number of the newest event. Reads only new events, to use little memory in the daemon."""
        code, body = self.node.get(f"/events?since={self._seq}")
        events = json.loads(body) if code == 200 else []
        self._seq = int(events[-1]["seq"]) if events else self._seq
        return self._seq

    def _log(self, text: str) -> None:
        print(f"{time.monotonic() - self.began:7.1f} s  {text}", file=sys.stderr, flush=True)

    def report(self) -> dict[str, Any]:
        """`held`: whether no invariant was violated."""
        requests = self.load.done if self.load is not None else []
        trends = evaluation.trends(self.quiet, WARM_S)
        quiet_bytes_s = evaluation.events_in_quiet(self.quiet)
        lasted = max(g.at for looks in self.quiet for g in looks) - self.began if any(self.quiet) else 0.0
        events = max((g.values["event_file_bytes"] for looks in self.quiet for g in looks), default=0.0)
        failed = [r for r in requests if r.error]
        broken = [
            *self.broken,
            *(
                {"when": "the run", "problems": [f"{t.name} increases by {t.per_hour:.3g} per hour"]}
                for t in trends
                if t.good is False
            ),
        ]
        if events > evaluation.MOST_EVENT_BYTES:
            broken.append({"when": "the run", "problems": [f"the events file has {events:.0f} bytes"]})
        if quiet_bytes_s > evaluation.QUIET_EVENT_BYTES_S:
            broken.append(
                {"when": "the run", "problems": [f"the events file grows by {quiet_bytes_s:.0f} bytes/s in pauses"]}
            )
        return {
            "held": not broken and bool(self.rows),
            "seed": self.seed,
            "minutes_wanted": round(self.wanted_s / 60, 2),
            "minutes": round(lasted / 60, 2),
            "cut_short": self.stopping,
            "machine": soak_report.machine(),
            "versions": soak_report.versions(),
            "actions": self.rows,
            "daemon_starts": self.node.starts,
            "requests": {
                "total": len(requests),
                "failed_allowed": sum(evaluation.allowed(r, self.windows) for r in failed),
                "failed_elsewhere": sum(not evaluation.allowed(r, self.windows) for r in failed),
                "median_ms": round(1000 * median([r.ended - r.began for r in requests if not r.error] or [0.0]), 1),
                "longest_s": round(max((r.ended - r.began for r in requests if not r.error), default=0.0), 1),
            },
            "trends": [asdict(t) for t in trends],
            "events_file_bytes": events,
            "events_file_bytes_per_quiet_second": round(quiet_bytes_s, 2),
            "broken": broken,
        }


def _lives(p: Any) -> bool:
    from yrnode.process import process_table

    return process_table.is_running(p)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=20.0, help="duration in minutes (20)")
    parser.add_argument("--seed", type=int, default=None, help="seed of the random order; it is printed")
    parser.add_argument("--markdown", type=Path, help="also write the report to this file")
    parser.add_argument("--json", type=Path, help="write the complete report to this file")
    args = parser.parse_args()
    if args.minutes <= 0:
        parser.error("--minutes must be greater than 0")
    seed = random.SystemRandom().randrange(1_000_000) if args.seed is None else args.seed
    soak = Soak(args.minutes, seed)

    def stop(*_: object) -> None:
        soak.stopping = True
        print("stopping …", file=sys.stderr, flush=True)

    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, stop)
    print(f"soak of {args.minutes:g} min, seed {seed}, in {soak.node.dir}", file=sys.stderr, flush=True)
    try:
        soak.run()
    finally:
        try:
            soak.end()
        finally:
            soak.node.close()
    report = soak.report()
    text = soak_report.markdown(report)
    print(text)
    if args.markdown:
        args.markdown.write_text(text)
    if args.json:
        args.json.write_text(json.dumps(report, indent=1))
    return 0 if report["held"] else 1


if __name__ == "__main__":
    sys.exit(main())
