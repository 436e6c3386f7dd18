"""A restart of the only relay loses no request between the real prefill and decode."""

import pytest

from tests.support.ascend_cluster import MODEL, build_prefill_decode_file, running
from tests.support.restart_load import restart_under_load

pytestmark = [pytest.mark.ascend, pytest.mark.one_release, pytest.mark.timeout(1200)]
RELAY = {"node": "n0", "port": 8000, "kind": "relay", "prefill": "prefill", "decode": "decode"}


async def test_no_request_is_lost(lab):
    with running(build_prefill_decode_file(lab).changed({"router": RELAY}), 2) as cluster:
        node = cluster["n0"]
        with node.namespace.entered():
            records = await restart_under_load(node, "router", restarts=1, streams=8, tokens=600, rate=4, model=MODEL)
        assert all(record["attempts"][-1]["prefill"] for record in records)
        assert not node.status()["incidents"]
