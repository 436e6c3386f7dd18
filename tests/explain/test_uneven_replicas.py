"""Which differences between replicas are a problem."""

from dataclasses import replace

import pytest

from tests.policy.incident_snapshots import add_health, cluster
from tests.policy.replica_snapshots import add_replica
from yrnode.explain.status.uneven_replicas import find_uneven_replicas
from yrnode.model.traffic import Flow, Traffic

UNEQUAL = add_replica(cluster())
EQUAL = replace(UNEQUAL, group_layouts=dict.fromkeys(("serve", "green"), UNEQUAL.group_layouts["green"]))


def traffic(token_s=0.02, requests=2.0, prompt=100, answer=50, waiting=0):
    tokens = requests * answer
    rates = Flow(requests, tokens, 0, tokens, tokens * token_s, prompt_tokens=requests * prompt)
    return Traffic(rates, round(tokens * token_s), waiting, 0.1)


CASES = {
    "equal": (traffic(), traffic(), EQUAL, []),
    "slow": (traffic(0.08), traffic(), EQUAL, ["slow-replica"]),
    "slow, and so with fewer requests": (traffic(0.08, requests=0.5), traffic(), EQUAL, ["slow-replica"]),
    "twice as slow": (traffic(0.04), traffic(), EQUAL, []),
    "both fast": (traffic(0.008), traffic(0.002), EQUAL, []),
    "longer prompts": (traffic(0.2, requests=0.1, prompt=900), traffic(), EQUAL, []),
    "longer answers": (traffic(0.2, requests=0.1, answer=900), traffic(), EQUAL, []),
    "more requests": (traffic(0.2, requests=9), traffic(), EQUAL, []),
    "few tokens": (traffic(0.2, requests=0.02), traffic(), EQUAL, []),
    "fewer ranks": (traffic(0.2), traffic(), UNEQUAL, []),
    "idle beside a queue": (traffic(requests=0), traffic(waiting=5), UNEQUAL, ["idle-replica"]),
    "idle without a queue": (traffic(requests=0), traffic(), EQUAL, []),
    "short answers beside a queue": (traffic(answer=1), traffic(waiting=5), EQUAL, []),
    "not in the router": (
        traffic(requests=0),
        traffic(waiting=5),
        add_health(EQUAL, "r", routed_groups=("serve",)),
        [],
    ),
}


@pytest.mark.parametrize(("green", "other", "s", "kinds"), CASES.values(), ids=CASES)
def test_the_comparison(green, other, s, kinds):
    found = find_uneven_replicas({"green": green, "serve": other}, s)
    assert [(cause.reason.value, cause.component) for cause in found] == [(kind, "green") for kind in kinds]
