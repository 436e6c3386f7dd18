"""Which access keys the cache has, and which components get them."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.policy.snapshots import spec, view
from yrnode.model.cache_keys import CacheKeys, decode_cache_keys
from yrnode.model.lifecycle import ComponentState, Tier
from yrnode.policy.components.cache_keys import choose_cluster_keys, choose_keys

OLDER = CacheKeys("20260101T000000Z-ff", "f" * 64)
NEWER = CacheKeys("20270101T000000Z-00", "0" * 64)
OF_FILE = CacheKeys("access", "secret")
OPEN = spec("worker")
SECURED = replace(OPEN, needs_cluster_keys=True)
RANK = spec("rank/serve/0")
SERVICE = replace(spec("router"), name="service/s", tier=Tier.SERVICE)


@pytest.mark.parametrize(
    ("own", "stored", "running", "expected"),
    [
        pytest.param(None, None, "etcd", None, id="a first start"),
        pytest.param(None, OLDER, "etcd", OLDER, id="an empty disk"),
        pytest.param(OLDER, None, "etcd", OLDER, id="etcd has lost its data"),
        pytest.param(OLDER, NEWER, "rank/serve/0", OLDER, id="a rank keeps its keys against an empty node"),
        pytest.param(OLDER, NEWER, "worker", OLDER, id="so does a worker"),
        pytest.param(NEWER, OLDER, "worker", OLDER, id="that empty node gives way"),
        pytest.param(OLDER, NEWER, "router", NEWER, id="a leftover does not replace the keys of a cluster"),
    ],
)
def test_the_nodes_agree_on_one_pair(own, stored, running, expected):
    components = {name: view(name, ComponentState.CLEANING) for name in ("worker", "rank/serve/0")}
    assert choose_cluster_keys(own, stored, components | {running: view(running)}) == expected


@pytest.mark.parametrize(
    ("component", "worker", "expected"),
    [
        (SECURED, SECURED, OLDER),
        (RANK, SECURED, OLDER),
        pytest.param(replace(SERVICE, group="serve"), SECURED, OLDER, id="Ray"),
        (replace(SERVICE, env={"DS_WORKER_ADDR": "a:1"}), SECURED, OLDER),
        (SERVICE, SECURED, None),
        (replace(spec("router"), env={"DS_WORKER_ADDR": "a:1"}), SECURED, None),
        (spec("etcd"), SECURED, None),
        pytest.param(RANK, OPEN, None, id="a cluster that is not secured"),
        pytest.param(RANK, None, None, id="no cache"),
        pytest.param(RANK, replace(OPEN, env=OF_FILE.variables), OF_FILE, id="keys in datasystem.args"),
        pytest.param(replace(RANK, env=OF_FILE.variables), SECURED, OF_FILE, id="keys for another worker"),
    ],
)
def test_only_clients_of_the_cache_get_the_keys(component, worker, expected):
    assert choose_keys(component, worker, OLDER) == expected


def test_the_stored_form_is_a_file_of_variables():
    content = b"DATASYSTEM_ACCESS_KEY=20260101T000000Z-ff\nDATASYSTEM_SECRET_KEY=" + b"f" * 64 + b"\n"
    assert OLDER.encode() == content
    for saved in (
        content,
        content.strip(),
        b"\xef\xbb\xbf" + content.replace(b"\n", b"\r\n"),
        content + b"LATER=1\n",
    ):
        assert decode_cache_keys(saved) == OLDER
    for damaged in (b"", b"\xff\0", content[:45], content.replace(b"-ff", b"$(id)")):
        assert decode_cache_keys(damaged) is None
    assert OLDER.secret_key not in repr(OLDER)
