"""What an operator does on purpose. No request may be lost."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from bench.week.evaluation import NOTIFY_S
from bench.week.record import Step
from bench.week.site import Site


def _set_in_groups(site: Site, **keys: Any) -> None:
    for group in site.settings["groups"].values():
        group.update(keys)


def _set_flags(site: Site, flags: dict[str, Any]) -> None:
    _set_in_groups(site, args=site.settings["groups"]["blue"]["args"] | flags)


@contextmanager
def _keeping_processes(site: Site, step: Step, component: str) -> Iterator[None]:
    before = site.pids(component)
    yield
    site.wait_for_full_strength()
    after = site.pids(component)
    step.problems += [f"{name} was restarted" for name, pid in before.items() if after.get(name) != pid]


def change_flag(site: Site, step: Step) -> None:
    step.has_rollout = True
    _set_flags(site, {"max-num-seqs": site.settings["groups"]["blue"]["args"]["max-num-seqs"] + 16})
    with _keeping_processes(site, step, "worker"):
        site.apply("n2")


def change_model_and_return(site: Site, step: Step) -> None:
    step.has_rollout = True
    with _keeping_processes(site, step, "worker"):
        for model in ("second-weights", "first-weights"):
            _set_in_groups(site, model=model)
            site.apply("n4")


def roll_out_broken_change(site: Site, step: Step) -> None:
    """The ranks accept the flag, and fail at the end of their start."""
    args = site.settings["groups"]["blue"]["args"]
    revision = site["n2"].status()["cluster_groups"]["blue"]["revision"]
    failure = site.dir / "no-memory"
    failure.write_text("raise")
    _set_flags(site, {"fake-busy-file": str(failure)})
    with _keeping_processes(site, step, "rank/green"):
        output = site.apply("n2", exit_code=1)
    if "too little memory" not in output:
        step.problems.append(f"the rollout has ended for another reason: {output.splitlines()[-1]}")
    if (returned_to := site["n2"].status()["cluster_groups"]["blue"]["revision"]) != revision:
        step.problems.append(f"blue has returned to revision {returned_to} instead of {revision}")
    _set_in_groups(site, args=args)
    site.apply("n2")


def replace_daemons(site: Site, step: Step) -> None:
    # No node witnesses the headline in this step, so the previous step's last message must be due before it.
    time.sleep(NOTIFY_S)
    step.away = tuple(site.powered)
    with _keeping_processes(site, step, ""):
        for node in site.powered:
            site[node].kill()
            site[node].start()
            site.wait_for_full_strength()


def grow_etcd(site: Site, step: Step) -> None:
    site.settings["etcd"]["nodes"] = ["n1", "n2", "n3"]
    with _keeping_processes(site, step, "rank/"):
        site.apply("n4")
    if (members := site.list_nodes("etcd")) != site.settings["etcd"]["nodes"]:
        step.problems.append(f"etcd runs on {', '.join(members)}")


def reboot(site: Site, node: str, step: Step) -> None:
    """As in the runbook."""
    step.away = (node,)
    if node == site.find_address_holder():
        step.notes.append("it had the address")
    site.run(node, "drain", "--yes")
    site[node].stop(120)
    site.power_off(node)
    site.power_on(node)
    site[node].wait_for_etcd()
    site.run(node, "start", node, "--yes")
