"""Among more ranks than each request can compare, the relay's choice keeps its rules."""

import cProfile
import hashlib
from collections import Counter
from contextlib import ExitStack

import pytest

from tests.support.relay import create_settings, create_state
from yrnode.relay.access import Access
from yrnode.relay.balancer import Balancer
from yrnode.relay.demand import Demand
from yrnode.relay.rank_pool import MAX_COMPARED

GROUPS = 20
RANKS = 5


def create_balancer(groups=GROUPS, ranks=RANKS, capacity=2, **changes):
    names = [f"g{number}" for number in range(groups)]
    backends = [
        {"url": f"http://{name}:{rank}", "group": name, "capacity": capacity}
        for name in names
        for rank in range(ranks)
    ]
    assert len(backends) > MAX_COMPARED
    balancer = Balancer(create_settings("", "", processes=2))
    balancer.update(create_state(backends=backends, models={name: ["m"] for name in names}, **changes))
    return balancer


def create_demand(number, **fields):
    return Demand("POST", "/v1/chat/completions", "m", hashlib.sha256(b"%d" % number).digest(), size=1000, **fields)


def fill(balancer, stack, numbers):
    return [stack.enter_context(balancer.assign(create_demand(number), Access())) for number in numbers]


@pytest.mark.parametrize("numbers", [range(200), [0] * 200], ids=["many conversations", "one conversation"])
def test_no_request_queues_before_all_ranks_are_full(numbers):
    with ExitStack() as stack:
        assert set(Counter(fill(create_balancer(), stack, numbers)).values()) == {2}


def test_relays_agree_on_a_conversation_and_spread_them():
    first, second = create_balancer(), create_balancer()
    chosen = [first.choose(create_demand(number), Access()) for number in range(3000)]
    assert chosen[:300] == [second.choose(create_demand(n, is_later_turn=True), Access()) for n in range(300)]
    counts = Counter(chosen)
    assert len(counts) == GROUPS * RANKS
    assert max(counts.values()) < 2 * 3000 / len(counts)


def test_a_conversation_stays_on_a_rank_outside_its_short_list():
    balancer, demand = create_balancer(), create_demand(0)
    short_list = balancer.table.get_pool(balancer.table.models).select_short_list(demand.conversation)
    outside = next(rank for rank in balancer.table.ranks if rank not in short_list)
    balancer.record_prompt(demand, outside)
    assert balancer.choose(demand, Access()) == outside


def test_avoided_and_failed_ranks_get_no_request():
    balancer = create_balancer(avoided=[f"g{number}" for number in range(1, GROUPS)])
    assert {balancer.choose(create_demand(number), Access()).group for number in range(100)} == {"g0"}
    balancer = create_balancer()
    failed = balancer.choose(create_demand(0), Access())
    assert balancer.choose(create_demand(0), Access(), [failed]).group != failed.group


def test_the_work_does_not_grow_with_the_ranks():
    def count_calls(ranks):
        balancer = create_balancer(ranks=ranks)
        with ExitStack() as stack:
            fill(balancer, stack, range(GROUPS * ranks // 4))
            profile = cProfile.Profile()
            profile.runcall(fill, balancer, stack, range(10_000, 10_010))
        return sum(entry.callcount for entry in profile.getstats())

    assert count_calls(20 * RANKS) < 1.2 * count_calls(RANKS)
