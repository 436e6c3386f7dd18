"""After etcd has lost data, nodes get the time to restore their newer records."""

from __future__ import annotations

import pytest

from tests.policy.snapshots import cluster_state, record, serve
from yrnode.model.cluster import ClusterState
from yrnode.model.group import GroupState
from yrnode.policy.cluster.cluster_sync import RESTORE_PERIOD_S, KnownEtcdData

OWN = serve(record(n=4))
SAME = cluster_state(OWN, {})
OLDER = cluster_state(serve(record(GroupState.STOPPING, 3)), {})
OTHER = cluster_state(OWN, {}, etcd_data_id="another")


def test_complete_data_are_known_at_once() -> None:
    assert KnownEtcdData().compare_cluster([OWN], ClusterState(), 1.0) == KnownEtcdData()
    known = KnownEtcdData().compare_cluster([OWN], SAME, 1.0)
    assert known == KnownEtcdData("uuid")
    assert known.is_restored(0.0)


@pytest.mark.parametrize("found", [OLDER, OTHER, ClusterState(1, "uuid")])
def test_lost_data_delay_decisions(found: ClusterState) -> None:
    known = KnownEtcdData("uuid").compare_cluster([OWN], found, 100.0)
    assert known.persistent_part == (found.etcd_data_id, True)
    assert not known.is_restored(100.0 + RESTORE_PERIOD_S - 0.1)
    assert known.is_restored(100.0 + RESTORE_PERIOD_S)
    # Restored records do not shorten the delay.
    again = known.compare_cluster([OWN], cluster_state(OWN, {}, etcd_data_id=found.etcd_data_id), 101.0)
    assert again == known
    assert known.finish_restore(101.0) == known
    assert known.finish_restore(100.0 + RESTORE_PERIOD_S).persistent_part == (found.etcd_data_id, False)


def test_another_loss_begins_the_delay_again() -> None:
    known = KnownEtcdData("uuid").compare_cluster([OWN], OLDER, 100.0).compare_cluster([OWN], OLDER, 104.0)
    assert known.restored_at == 104.0 + RESTORE_PERIOD_S


def test_a_restart_of_yrnode_begins_the_delay_again() -> None:
    """After a reboot the monotonic clock begins at 0."""
    before = KnownEtcdData("uuid").compare_cluster([OWN], OTHER, 100.0)
    after = KnownEtcdData(*before.persistent_part)
    assert not after.is_restored(1e9)
    assert after.finish_restore(1e9) == after
    after = after.compare_cluster([OWN], OTHER, 3.0)
    assert after.restored_at == 3.0 + RESTORE_PERIOD_S
    assert KnownEtcdData(*after.finish_restore(after.restored_at).persistent_part).is_restored(0.0)
