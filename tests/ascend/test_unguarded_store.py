"""The control for the seeded faults of test_failed_loads.py: the releases need yrnode's cache plug-in."""

import pytest

from tests.ascend.seeded_faults import CHANGES, DURATION_S, run_faults
from tests.support.ascend_releases import WITH_STORE
from tests.support.block_cluster import UNGUARDED, WRONG, block_cluster, count_results

pytestmark = [
    pytest.mark.ascend,
    pytest.mark.heavy,
    pytest.mark.foreign,
    pytest.mark.releases(*WITH_STORE),
    pytest.mark.timeout(3600),
]


def test_seeded_faults_give_wrong_responses_without_the_guard(lab):
    with block_cluster(lab, CHANGES | UNGUARDED | {"datasystem.shared_memory": "512MB"}) as cluster:
        assert WRONG in count_results(run_faults(cluster, max(DURATION_S, 180), is_guarded=False))
