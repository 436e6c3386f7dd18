"""`make week`: run the steps under a client's load, and compare the results with the targets."""

from __future__ import annotations

import argparse
import dataclasses
import json
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from bench.week import evaluation, observation, planned_work
from bench.week.client import Client
from bench.week.faults import Faults
from bench.week.record import Step, Week
from bench.week.report import format_report, format_step
from bench.week.site import MODEL, URL, Site

RESULTS = Path("bench-week.json")
REST_S = 3.0
"""Between two steps, so that each lost request belongs to one of them."""
LAST_MESSAGE_S = evaluation.NOTIFY_S

Plan = list[tuple[str, Callable[[Step], None]]]


def build_plan(site: Site) -> Plan:
    faults = Faults(site)
    plan: Plan = [
        ("one etcd to three", partial(planned_work.grow_etcd, site)),
        ("etcdctl put without certificates", faults.write_to_etcd),
        ("change a flag", partial(planned_work.change_flag, site)),
        ("a new model, and back", partial(planned_work.change_model_and_return, site)),
        ("a change that fails", partial(planned_work.roll_out_broken_change, site)),
        ("replace each daemon", partial(planned_work.replace_daemons, site)),
        *((f"reboot {node}", partial(planned_work.reboot, site, node)) for node in ("n1", "n2", "n3", "n4")),
        ("kill a rank", faults.kill_rank),
        ("freeze an engine", faults.freeze_engine),
        ("kill the router that has the address", faults.kill_router),
        ("cut a node off for 30 s", faults.cut_node_from_peers),
    ]
    machines = {
        "router": faults.power_off_router,
        "etcd member": faults.power_off_etcd_member,
        "rank": faults.power_off_rank,
    }
    for name, power_off in machines.items():
        plan.append((f"dead {name}: power off", power_off))
        plan.append((f"dead {name}: kill a rank of the other group", faults.kill_rank_of_other_group))
        plan.append((f"dead {name}: the spare takes over", faults.wait_for_spare))
    return plan


def run_steps(site: Site, plan: Plan, week: Week) -> None:
    """A step that does not finish ends the week."""
    for name, action in plan:
        step = Step(name, time.time())
        week.steps.append(step)
        try:
            action(step)
            if len(site.powered) == len(site.nodes):
                site.wait_for_full_strength()
            time.sleep(REST_S)
        except (AssertionError, subprocess.TimeoutExpired) as e:
            step.problems.append(str(e))
            return
        finally:
            step.ended_at = time.time()
            week.headlines += observation.read_headlines(site, step)
            print(f"week: {time.strftime('%T')} {format_step(week, step)}", file=sys.stderr)
    time.sleep(LAST_MESSAGE_S)


def run_week(site: Site, only: str, week: Week) -> None:
    plan = [(name, action) for name, action in build_plan(site) if re.search(only, name)]
    site.start()
    site.wait_for_full_strength()
    site.wait("the address", site.list_address_holders)
    with Client(site.outside, URL, MODEL, site.has_relay) as client:
        week.requests = client.requests
        run_steps(site, plan, week)
    observation.read_messages(site, week)
    observation.read_availability(site, week)


def save_record(week: Week) -> None:
    RESULTS.write_text(json.dumps(dataclasses.asdict(week), indent=1))


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.week", description=__doc__)
    parser.add_argument("--only", default="", metavar="REGEX", help="the steps whose name matches")
    parser.add_argument("--keep", action="store_true", help="keep the logs, also if all targets are met")
    parser.add_argument("--relay", action="store_true", help="with a relay, and a client that keeps its connections")
    parser.add_argument("--kind", choices=["vllm-router", "relay"], default="vllm-router", help="of the routers")
    args = parser.parse_args()
    site = Site(args.relay, args.kind)
    print(f"week: the logs are in {site.dir}", file=sys.stderr)
    week = Week(has_relay=site.has_relay)
    with ExitStack() as at_end:
        at_end.callback(site.stop)
        at_end.callback(save_record, week)
        run_week(site, args.only, week)
    print(format_report(week))
    has_missed = any(evaluation.list_missed_targets(week))
    if not has_missed and not args.keep:
        shutil.rmtree(site.dir)
    return int(has_missed)


if __name__ == "__main__":
    sys.exit(main())
