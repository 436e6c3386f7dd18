"""Compare replicas by the metrics of vLLM, which also exist without a relay. A finding restarts nothing."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping

from yrnode.model.cause import Cause, Reason
from yrnode.model.layout import GroupLayout
from yrnode.model.message import Message
from yrnode.model.snapshot import Snapshot
from yrnode.model.traffic import WINDOW_S, Flow, Traffic
from yrnode.policy.components.routers import list_present_routers
from yrnode.policy.routing.response_comparison import MIN_HIT_RATE, Flaw, is_much_slower

MIN_TOKEN_GAPS = 100
"""Fewer in a minute say little about the speed."""
LIKE_LOAD_FACTOR = 1.5
SHORT_PROMPT = 256
"""Shorter prompts count as equal. The mean length includes the prompts of tests."""
MIN_QUEUE = 2
LOST_HIT_RATE = 0.02
"""A cache that only has to warm up exceeds this within a minute of traffic."""


def find_uneven_replicas(
    traffic: Mapping[str, Traffic], snapshot: Snapshot, recorded: Collection[str] = ()
) -> Iterator[Cause]:
    """Yield a cause for each replica that is idle or slow compared with the others.

    Only replicas in a router are compared.

    `traffic`: of the groups whose ranks have all been read. `recorded`: a relay's records decide about their speed.
    """
    routed = {name for found in list_present_routers(snapshot).values() for name in found.health.routed_groups or ()}
    layouts = snapshot.group_layouts
    for pool in snapshot.router_layout.replica_sets:
        known = {name: traffic[name] for name in pool if name in traffic and name in routed and name in layouts}
        for name, own in known.items():
            others = {other: found for other, found in known.items() if other != name}
            size = None if name in recorded else _get_size(layouts[name])
            equals = {other: found.rates for other, found in others.items() if _get_size(layouts[other]) == size}
            if cause := _find_idle(name, own, others) or _find_slow(name, own.rates, equals):
                yield cause


def _get_size(layout: GroupLayout) -> tuple[int, int]:
    return layout.rank_count, sum(name.startswith("NPU ") for used in layout.resources.values() for name in used)


def _find_idle(name: str, own: Traffic, others: Mapping[str, Traffic]) -> Cause | None:
    queues = [
        Message("{0} wait at {1}", "{1} 有 {0} 个请求在排队", found.waiting, other)
        for other, found in others.items()
        if found.waiting >= MIN_QUEUE
    ]
    if not queues or own.has_clients or own.rates.requests >= max(o.rates.requests for o in others.values()) / 10 > 0:
        return None
    return Cause(
        Reason.IDLE_REPLICA,
        Message("gets no requests, although a replica has a queue", "未收到请求，而另一副本已在排队"),
        ", ".join(queues),
        name,
    )


def _find_slow(name: str, own: Flow, equals: Mapping[str, Flow]) -> Cause | None:
    """Return a cause if the replica is slower than each equal one that has at least about as much to do."""
    timed = {other: rates for other, rates in equals.items() if _is_timed(rates)}
    times = {other: r.token_gaps_s / r.token_gaps for other, r in timed.items() if _has_like_load(own, r)}
    if not times or not _is_timed(own):
        return None
    own_s = own.token_gaps_s / own.token_gaps
    other, other_s = max(times.items(), key=lambda item: item[1])
    if not is_much_slower(Flaw.TPOT, own_s, other_s):
        return None
    detail = Flaw.TPOT.describe_figures(own_s, other_s, Message("on {}", "{} 上", other))
    if not _has_lost_hits(own, timed[other]):
        return Cause(Reason.SLOW_REPLICA, Message("has {}", "{}", Flaw.TPOT.value), detail, name)
    hits = Flaw.HITS.describe_figures(
        own.hit_rate or 0.0, timed[other].hit_rate or 0.0, Message("on {}", "{} 上", other)
    )
    # The metrics do not show whether its prompts could have had hits.
    return Cause(
        Reason.SLOW_REPLICA, Message("has {}", "{}", Flaw.TPOT.value), Message("{}; {}", "{}；{}", hits, detail), name
    )


def _has_lost_hits(own: Flow, other: Flow) -> bool:
    return own.hit_rate is not None and own.hit_rate < LOST_HIT_RATE and (other.hit_rate or 0.0) >= MIN_HIT_RATE


def _is_timed(rates: Flow) -> bool:
    return rates.token_gaps * WINDOW_S >= MIN_TOKEN_GAPS and rates.requests > 0


def _has_like_load(own: Flow, other: Flow) -> bool:
    """Whether a replica's load is not much higher than another one's.

    Longer prompts and longer answers make each step slower. So do more requests, but a slow replica collects them, so
    their rate counts instead of their number. A cache that is still warming up leaves more of each prompt to compute.
    """
    counts_hits = None not in (own.hit_rate, other.hit_rate) and not _has_lost_hits(own, other)

    def list_loads(rates: Flow) -> tuple[float, ...]:
        begun = max(rates.requests, sum(rates.first_tokens.values()), 1 / WINDOW_S)
        prompt = rates.prompt_tokens / begun
        computed = prompt * (1 - (rates.hit_rate or 0.0)) if counts_hits else prompt
        return begun, rates.tokens, max(SHORT_PROMPT, prompt), max(SHORT_PROMPT, computed), rates.tokens / begun

    return all(a <= LIKE_LOAD_FACTOR * b for a, b in zip(list_loads(own), list_loads(other), strict=True))
