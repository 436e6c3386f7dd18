"""A time without daemons is an outage exactly if the nodes know that nothing could serve."""

from dataclasses import replace

import pytest

from tests.node.revisions.two_revisions import TwoRevisions
from yrnode.features.availability.downtimes import LastRecord, begin_downtimes, find_idle_tiers, find_outages
from yrnode.model.availability import Downtime
from yrnode.model.cause import Reason
from yrnode.model.cluster import NodeRegistration, OperatorRequest
from yrnode.model.layout import RouterLayout
from yrnode.model.lifecycle import ComponentState, Tier
from yrnode.model.roles import Roles
from yrnode.store import codec

GROUPS = {"blue": ("a", "b"), "green": ("c",)}
BOTH = tuple(GROUPS)
STAGES = RouterLayout(("r", "s"), BOTH)
REPLICAS = replace(STAGES, replica_sets=(BOTH,))
MODELS = replace(STAGES, models=(("blue",), ("green",)))


def off(since=0.0, until=100.0, reason=Reason.NODE_LOST):
    return tuple(Downtime(since, until, tier, reason) for tier in (Tier.ENGINE, Tier.ROUTER))


def test_why_nothing_runs():
    node = TwoRevisions({})
    assert find_idle_tiers(node.create_snapshot()) == {}
    node.change("rank/blue/0", state=ComponentState.STOPPED)
    assert find_idle_tiers(node.create_snapshot()) == {Tier.ENGINE: Reason.DAEMON_ABSENT}
    node.state.accept_request("blue", OperatorRequest(1, should_run=False))
    assert find_idle_tiers(node.create_snapshot()) == {Tier.ENGINE: Reason.OPERATOR}
    assert find_idle_tiers(replace(node.create_snapshot(), shutting_down=True)) == {Tier.ENGINE: Reason.SHUTDOWN}


@pytest.mark.parametrize(
    ("idle", "has_ended", "boot", "reasons"),
    [
        (None, False, "new", [Reason.NODE_LOST]),
        (Reason.DAEMON_ABSENT, False, "new", [Reason.NODE_LOST]),
        (Reason.DAEMON_ABSENT, False, "same", [Reason.DAEMON_ABSENT]),
        (Reason.SHUTDOWN, True, "same", [Reason.SHUTDOWN]),
        (Reason.SHUTDOWN, True, "new", [Reason.SHUTDOWN]),
        (Reason.OPERATOR, False, "new", [Reason.OPERATOR]),
        # The ranks have outlived a killed or detached daemon for an unknown time.
        (None, False, "same", []),
        (None, True, "same", []),
        (None, True, "new", []),
    ],
)
def test_what_a_new_daemon_concludes(idle, has_ended, boot, reasons):
    saved = LastRecord(5.0, 5.0, "same", {Tier.ENGINE: idle} if idle else {}, has_ended)
    last = codec.load_record(LastRecord, codec.dump_record(saved))
    downtimes = tuple(begin_downtimes(last, boot, [Tier.ENGINE]))
    published = codec.decode_as(NodeRegistration, codec.encode(NodeRegistration("id", downtimes=downtimes)))
    assert [downtime.reason for downtime in published.downtimes] == reasons
    assert begin_downtimes(last, boot, []) == [], "an adopted process may have served"


@pytest.mark.parametrize(
    ("router", "downtimes", "expected"),
    [
        (REPLICAS, {"a": off(), "b": off(), "r": off()}, []),
        (REPLICAS, {"a": off(0, 80), "c": off(20, 100)}, [(20, 80, False)]),
        (REPLICAS, {"a": off(0, 40), "c": off(50, 100)}, []),
        (REPLICAS, {"a": off(0, 60), "b": off(50, 100), "c": off()}, [(0, 100, False)]),
        (REPLICAS, {"r": off(), "s": off(30)}, [(30, 100, False)]),
        (REPLICAS, {"r": off(), "s": off()[:1]}, []),
        (REPLICAS, dict.fromkeys("ac", off(reason=Reason.SHUTDOWN)), [(0, 100, True)]),
        (REPLICAS, {"a": off(reason=Reason.SHUTDOWN), "c": off()}, [(0, 100, False)]),
        (STAGES, {"a": off(0, 40, Reason.OPERATOR), "c": off()}, [(0, 40, True), (40, 100, False)]),
        (MODELS, {"c": off()}, []),
        (MODELS, {"b": off(), "c": off()}, [(0, 100, False)]),
        (RouterLayout(), {"c": off()}, []),
        (RouterLayout(), {"b": off(), "c": off()}, [(0, 100, False)]),
    ],
)
def test_when_nothing_could_serve(router, downtimes, expected):
    outages = find_outages(downtimes, Roles(tuple("abcrs"), (), router, GROUPS))
    assert [(outage.since, outage.until, outage.is_planned) for outage in outages] == expected
