"""The order of `yrnode rollout`, and the targets that it skips or waits for."""

from __future__ import annotations

import pytest

from yrnode.cli.rollout import _parse_tier
from yrnode.model.lifecycle import Tier
from yrnode.model.revision import RolloutState
from yrnode.model.rollout_target import RolloutProgress, TargetStatus
from yrnode.policy.revisions.rollout_order import list_busy_targets, order_named_targets, order_pending_targets

TIERS = {"etcd": Tier.ETCD, "cache": Tier.CACHE, "redis": Tier.SERVICE, "router": Tier.ROUTER}
REPLICAS = ("blue", "green")


def parse(text: str) -> list[TargetStatus]:
    """Each word is `name[@node][:property...]`. Without properties, the target is pending and ready."""
    statuses = []
    for word in text.split():
        label, *properties = word.split(":")
        name, _, node = label.partition("@")
        status = TargetStatus(
            name=name,
            node=node,
            tier=TIERS.get(name, Tier.ENGINE),
            rollout=RolloutState(attempt=int("attempted" in properties)),
            progress=next((each for each in RolloutProgress if each.value in properties), RolloutProgress.READY),
            is_pending="current" not in properties,
            is_removed="removed" in properties,
            has_returned="returned" in properties,
        )
        statuses.append(status)
    return statuses


def name_steps(statuses: list[TargetStatus]) -> str:
    return " ".join(status.label.replace(" on ", "@") for status in statuses)


@pytest.mark.parametrize(
    ("targets", "steps", "returned", "held"),
    [
        ("router blue redis@a cache etcd@a etcd@b", "etcd@a etcd@b cache redis@a blue router", "", ""),
        ("cache:current blue:current router", "router", "", ""),
        ("blue green:failing", "green blue", "", ""),
        ("redis@a redis@b:failing", "redis@b redis@a", "", ""),
        ("redis@a:removed redis@b blue router", "redis@b blue router redis@a", "", ""),
        ("blue:removed:current green", "green", "", ""),
        ("blue:returned green red router", "red", "blue", "green router"),
        ("red:returned blue router", "blue", "red", "router"),
        ("redis@a:removed blue:returned", "", "blue", "redis"),
        ("redis@a:returned redis@b redis@c:removed blue", "blue", "redis", ""),
        ("etcd@a:returned etcd@b cache:returned blue router", "blue router", "etcd cache", ""),
    ],
)
def test_pending_targets_are_ordered_or_skipped(targets: str, steps: str, returned: str, held: str) -> None:
    order = order_pending_targets(parse(targets), REPLICAS)
    assert (name_steps(order.steps), order.returned, order.held) == (steps, returned.split(), held.split())


@pytest.mark.parametrize(
    ("targets", "names", "steps"),
    [
        ("cache blue router", "router cache router", "router cache"),
        ("blue:returned green:current", "green blue", "blue"),
        ("blue:removed:current", "blue", "blue"),
        ("redis@a:removed redis@b redis@c:current", "redis", "redis@b redis@a"),
    ],
)
def test_named_targets_keep_their_order(targets: str, names: str, steps: str) -> None:
    assert name_steps(order_named_targets(parse(targets), names.split())) == steps


@pytest.mark.parametrize(
    ("targets", "busy"),
    [
        ("blue:requested green", "blue"),
        ("red:starting:current:attempted", "red"),
        ("red:starting:current green", ""),
        ("blue:starting:current green", "blue"),
        ("blue:starting:current green:failing", ""),
        ("blue:starting:returned green", "blue"),
        ("blue:starting:attempted green", ""),
        ("blue:failing:current:attempted green", ""),
    ],
)
def test_a_rollout_waits_for_an_earlier_one_and_for_a_starting_replica(targets: str, busy: str) -> None:
    assert name_steps(list_busy_targets(parse(targets), REPLICAS)) == busy


def test_the_tier_is_derived_if_the_daemon_reports_none() -> None:
    tiers = [_parse_tier({"name": name}) for name in ("etcd", "cache", "service", "blue", "router")]
    assert tiers == [Tier.ETCD, Tier.CACHE, Tier.ENGINE, Tier.ENGINE, Tier.ROUTER]
    assert _parse_tier({"name": "service/redis", "tier": "service"}) is Tier.SERVICE
