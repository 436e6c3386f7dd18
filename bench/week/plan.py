"""The steps of the week, in their fixed order or in one that a seed chooses."""

from __future__ import annotations

import random
import re
import time
from collections.abc import Callable, Iterator
from functools import partial

from bench.week import planned_work
from bench.week.faults import Faults
from bench.week.record import Step
from bench.week.site import Site

PlannedStep = tuple[str, Callable[[Step], None]]
Episode = list[PlannedStep]
"""Steps that depend on each other. After the last one, the cluster is complete again."""


def list_episodes(site: Site) -> list[Episode]:
    """Return the episodes in the fixed order. The others need the three members of etcd that the first one makes."""
    faults = Faults(site)
    single_steps: list[PlannedStep] = [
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
    dead_machines: list[Episode] = [
        [
            (f"dead {name}: power off", power_off),
            (f"dead {name}: kill a rank of the other group", faults.kill_rank_of_other_group),
            (f"dead {name}: the spare takes over", faults.wait_for_spare),
        ]
        for name, power_off in machines.items()
    ]
    return [*([step] for step in single_steps), *dead_machines]


def select_steps(episodes: list[Episode], only: str) -> list[PlannedStep]:
    """Return the steps whose name matches the regular expression `only`."""
    return [(name, action) for episode in episodes for name, action in episode if re.search(only, name)]


def draw_steps(episodes: list[Episode], only: str, seed: int, duration_s: float) -> Iterator[PlannedStep]:
    """Yield the first episode, and then the others in shuffled rounds until the time is over.

    `only` selects whole episodes. The names get numbers, because they repeat.
    """
    end = time.monotonic() + duration_s
    first, *others = episodes
    selected = [episode for episode in others if select_steps([episode], only)]
    source = random.Random(seed)
    yield from first
    number = 0
    while selected:
        for episode in source.sample(selected, len(selected)):
            if time.monotonic() >= end:
                return
            number += 1
            yield from ((f"{number}. {name}", action) for name, action in episode)
