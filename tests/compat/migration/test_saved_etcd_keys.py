"""The keys in etcd as the earlier releases have written them."""

import asyncio
import itertools
import json
import sys

import pytest
import pytest_asyncio

from tests.support.earlier_stack import DATA, PAUSE_REASON, SAVED_RELEASES
from tests.support.etcd import start_etcd
from tests.support.pages import ROOT
from tests.support.releases import FORMAT_1, FORMAT_2, VERSION_0_7_0
from yrnode.compat.migration.etcd import migrate_etcd
from yrnode.compat.migration.records import convert_group_record
from yrnode.model.cluster import ClusterState, KnownNames, NodeRegistration
from yrnode.store import codec
from yrnode.store.cluster import apply_events
from yrnode.store.etcd import Store
from yrnode.store.http_transport import HttpTransport
from yrnode.store.keys import ClusterKeys
from yrnode.store.operations import KeyEvent, Put

SAVED = {commit: json.loads((DATA / commit / "etcd.json").read_text()) for commit in SAVED_RELEASES}
OLD, NEW = SAVED[FORMAT_1], SAVED[FORMAT_2]
FENCE = {"fenced/n1": '{"at":5.0,"by":"root","why":"burnt"}'}
MANY = {**OLD, **FENCE, **{f"intents/rank/serve/{n}": OLD["intents/serve"] for n in range(130)}}
"""More than one transaction can take."""
_numbers = itertools.count()


@pytest.fixture(scope="module")
def etcd(tmp_path_factory):
    with start_etcd(tmp_path_factory.mktemp("etcd")) as running:
        yield running


@pytest_asyncio.fixture
async def store(etcd):
    client = Store(HttpTransport([etcd.url], timeout_s=60))
    yield client
    await client.close()


async def create_cluster(store, values):
    keys = ClusterKeys(f"c{next(_numbers)}")
    operations = [Put(keys.root + key, value.encode()) for key, value in values.items()]
    for first in range(0, len(operations), 100):
        await store.txn([], operations[first : first + 100])
    return keys


async def read_values(store, keys):
    return {kv.key.removeprefix(keys.root): kv.value.decode() for kv in (await store.list(keys.root)).items}


async def read_state(store, keys):
    events = [KeyEvent(kv.key, kv.mod_revision, kv) for kv in (await store.list(keys.root)).items]
    return apply_events(ClusterState(), events, keys, KnownNames(targets=frozenset({"serve", "spare", "router"})))


@pytest.mark.parametrize("values", SAVED.values(), ids=SAVED)
async def test_every_key_of_a_release_opens(store, values):
    keys = await create_cluster(store, values)
    assert await migrate_etcd(store, keys) == ""
    state = await read_state(store, keys)
    assert state.invalid_values == {}
    assert state.etcd_data_id == (values.get("store") or values["data-id"])
    states = {name: (stored.record.generation, stored.record.state) for name, stored in state.records.items()}
    spare = 3 if values is SAVED[VERSION_0_7_0] else 2
    assert states == {"cache": (1, "running"), "serve": (2, "running"), "spare": (spare, "stopping")}
    assert state.operator_requests["serve"].paused
    assert PAUSE_REASON in state.operator_requests["serve"].reason
    assert not state.operator_requests["spare"].should_run
    assert not [key for key in await read_values(store, keys) if key.startswith(("store", "intents/"))]


async def test_fences_are_migrated_and_records_equal_those_on_disk(store):
    keys = await create_cluster(store, OLD | FENCE)
    await migrate_etcd(store, keys)
    state = await read_state(store, keys)
    fence = state.fences["n1"]
    assert (fence.requested_by, fence.reason, fence.requested_at) == ("root", "burnt", 5.0)
    saved = json.loads((DATA / FORMAT_1 / "state" / "groups" / "serve.json").read_text())
    assert state.records["serve"].record == convert_group_record(saved["record"])


async def test_an_empty_etcd_stays_empty(store):
    keys = await create_cluster(store, {})
    assert await migrate_etcd(store, keys) == ""
    assert await read_values(store, keys) == {}


async def test_nodes_that_migrate_at_the_same_time_write_each_key_once(store):
    alone, together = await create_cluster(store, MANY), await create_cluster(store, MANY)
    await migrate_etcd(store, alone)
    assert await asyncio.gather(*(migrate_etcd(store, together) for _ in range(5))) == [""] * 5
    assert await read_values(store, together) == await read_values(store, alone)
    assert {kv.version for kv in (await store.list(together.operator_requests)).items} == {1}


async def test_a_slow_node_overwrites_nothing_that_was_written_after_the_migration(store, etcd):
    keys = await create_cluster(store, OLD)

    class SlowStore(Store):
        async def list(self, prefix):
            listing = await super().list(prefix)
            await migrate_etcd(store, keys)
            await store.put(keys.record("serve"), b"later")
            return listing

    slow = SlowStore(HttpTransport([etcd.url], timeout_s=60))
    await migrate_etcd(slow, keys)
    await slow.close()
    assert (await store.get(keys.record("serve"))).value == b"later"


async def test_nothing_is_migrated_while_an_earlier_daemon_is_registered(store):
    keys = await create_cluster(store, OLD)
    lease, _ = await store.lease_grant(600)
    other_lease, _ = await store.lease_grant(600)
    await store.put(keys.node("n1"), b'{"instance":"ab","protocol":1}', lease=lease)
    await store.put(keys.node("n2"), codec.encode(NodeRegistration("cd")), lease=other_lease)
    before = await read_values(store, keys)
    assert "an older yrnode (format 1) runs on n1;" in await migrate_etcd(store, keys)
    assert await read_values(store, keys) == before
    await store.lease_revoke(lease)
    assert await migrate_etcd(store, keys) == ""
    assert (await read_state(store, keys)).operator_requests["serve"].paused


async def test_where_750b868_has_run_its_keys_count(store):
    newer = {key: value for key, value in NEW.items() if not key.startswith("requests/")}
    keys = await create_cluster(store, OLD | FENCE | newer)
    assert await migrate_etcd(store, keys) == ""
    assert await read_values(store, keys) == newer


@pytest.mark.parametrize("damage", ["", "[]", '{"seq": "x", "stage": 1}'])
@pytest.mark.parametrize("key", ["store", "intents/spare", "groups/spare/record"])
async def test_a_damaged_value_does_not_affect_the_others(store, key, damage):
    keys = await create_cluster(store, {**OLD, key: damage})
    assert await migrate_etcd(store, keys) == ""
    state = await read_state(store, keys)
    assert state.operator_requests["serve"].paused
    assert state.records["serve"].record.generation == 2


async def test_the_next_start_completes_a_migration_that_was_killed_at_any_write(store, etcd):
    clusters = [await create_cluster(store, MANY) for _ in range(8)]
    names = [keys.root.split("/")[2] for keys in clusters]
    argv = [sys.executable, "-m", "tests.support.killed_migration", etcd.url, *names]
    process = await asyncio.create_subprocess_exec(*argv, cwd=ROOT, stdout=asyncio.subprocess.PIPE)
    killed = int((await process.communicate())[0])
    assert (process.returncode, killed) == (0, 6)
    complete = await read_values(store, clusters[killed])
    assert len(complete) == len(MANY)
    for keys in clusters[:killed]:
        interrupted = await read_values(store, keys)
        assert interrupted == complete or (interrupted.items() >= MANY.items() and "data-id" not in interrupted)
        await migrate_etcd(store, keys)
        assert await read_values(store, keys) == complete
