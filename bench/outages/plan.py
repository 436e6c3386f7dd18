"""Choose a layout and a load for each fault."""

from __future__ import annotations

import itertools
import random
from collections import Counter

from bench.outages.faults import FAULTS
from bench.outages.trial import Run


def plan_runs(seed: int) -> list[Run]:
    """Return one run for each fault, the longest first. Each gets the layout and the load that are used least."""
    generator, used, runs = random.Random(seed), Counter[object](), []
    faults = generator.sample(list(FAULTS.values()), len(FAULTS))
    for fault in sorted(faults, key=lambda fault: len(fault.layouts) * len(fault.loads)):
        # Without clients, nothing would show whether the other replica has answered for the broken one.
        pairs = [pair for pair in itertools.product(fault.layouts, fault.loads) if pair != ("replicas", "idle")]
        layout, load = min(pairs, key=lambda pair: (used[pair[0]] + used[pair[1]] + used[pair], generator.random()))
        used.update([layout, load, (layout, load)])
        runs.append(Run(fault, layout, load, seed))
    generator.shuffle(runs)
    return sorted(runs, key=lambda run: -run.fault.lead_s)
