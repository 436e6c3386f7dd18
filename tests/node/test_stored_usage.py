"""The daemon stores each request once, through restarts and damage, and copies the usage to other nodes."""

import contextlib
import os
import shutil
import sqlite3
import time
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from tests.support.etcd import ETCD, start_etcd
from tests.support.tmpfs import tmpfs
from tests.support.usage import HOUR, MARCH, StoppedRelay, create_request
from yrnode.config.load import load_cluster
from yrnode.features.requests import feature, usage_copies
from yrnode.features.requests.node_usage import convert_ledgers
from yrnode.features.requests.usage_copies import list_keepers
from yrnode.features.requests.usage_database import FILE, list_damaged_files
from yrnode.features.requests.usage_entries import Sums, select_latest
from yrnode.model.formats import FORMAT
from yrnode.node import background
from yrnode.relay.protocol import access_log
from yrnode.relay.protocol.journal import LedgerGap
from yrnode.relay.protocol.ledger import HourUsage, Ledger
from yrnode.store.etcd import Store
from yrnode.store.http_transport import HttpTransport
from yrnode.store.keys import ClusterKeys
from yrnode.util.failure_counts import DROPS, FAILURES


@pytest.fixture(autouse=True)
def without_tasks(monkeypatch):
    """The tests take the steps of the daemon themselves."""
    monkeypatch.setattr(background, "start_task", Mock())
    monkeypatch.setattr(usage_copies, "BYTES_PER_S", float("inf"))
    yield
    FAILURES.clear()
    DROPS.clear()


def create_cluster(where, names, router="node: a"):
    nodes = ", ".join(f"{name}: {{address: 127.0.0.{at + 2}}}" for at, name in enumerate(names))
    rest = f"groups: {{serve: {{ranks: {{{names[0]}: 1}}, model: m}}}}\nrouter: {{kind: relay, {router}}}\n"
    (where / "cluster.yaml").write_text(f"cluster: lab\nnodes: {{{nodes}}}\n{rest}")
    return load_cluster(where / "cluster.yaml")


class Node(StoppedRelay):
    def __init__(self, where, cluster, store=None):
        super().__init__(where)
        self.cluster = cluster
        self.events = Mock()
        library = SimpleNamespace(get_running_cluster=lambda: self.cluster)
        parts = {"library": library, "store": store, "keys": ClusterKeys("lab"), "events": self.events}
        self._context = SimpleNamespace(
            state=SimpleNamespace(node_name=where.name), **parts, **vars(self.directories)
        )
        self.restart()

    def restart(self):
        self.feature = feature.UsageFeature(self._context)

    async def step(self):
        await self.feature.store_usage()
        await self.feature.take_over_log()
        return self.sum_stored()


@pytest.fixture
def node(tmp_path):
    return Node(tmp_path / "a", create_cluster(tmp_path, "a"))


def list_failures():
    return [str(found.error) for found in FAILURES.list_recent(time.monotonic()).values() if found.in_a_row]


async def test_a_ledger_counts_once_if_the_daemon_dies_before_it_has_removed_it(node, monkeypatch):
    ledger = node.write_ledger(create_request(MARCH), create_request(MARCH + HOUR, tokens=2))
    with monkeypatch.context() as patch:
        patch.setattr(feature, "remove_ledger", Mock())
        assert (await node.step(), ledger.exists()) == (3, True)
    node.restart()
    # No entry is ever deleted, whatever the clock shows.
    monkeypatch.setattr(time, "time", lambda: MARCH + 10**9)
    assert (await node.step(), ledger.exists()) == (3, False)
    assert (node.state_dir / FILE).stat().st_mode & 0o777 == 0o600


async def test_an_impossible_time_or_row_costs_no_other_usage(node):
    node.write_log(*(create_request(at, in_ledger=False) for at in (MARCH * 10**6, MARCH)))
    node.write_ledger(create_request(-1, tokens=2), gaps=[LedgerGap(0, 1e300, "disk", 1 << 63)])
    malformed = node.write_ledger(create_request(MARCH, tokens=4))
    malformed.write_bytes(malformed.read_bytes().replace(b"[1,", b"[1,1,"))
    assert await node.step() == 4
    node.restart()
    assert (await node.step(), list_damaged_files(node.state_dir), list_failures()) == (4, {}, [])


def test_an_older_checkpoint_adds_its_losses_to_the_stored_tokens():
    def convert(requests, lost, cause):
        rows = [HourUsage(MARCH, "team-a", "m", [requests, 0, 0, 10 * requests, 0, 0, 0], lost)]
        return convert_ledgers([Ledger("one", rows, [LedgerGap(MARCH, MARCH + 1, cause, 1)], [], False)], "a")

    entries = select_latest([*convert(5, 0, "disk"), *convert(4, 3, "reboot")])
    [counts] = Sums(*(entry.rows for entry in entries if not entry.gap)).unpack().values()
    assert (counts.completion, counts.lost) == (50, 3)
    assert [entry.gap for entry in entries if entry.gap] == ["disk", "reboot"]


async def test_a_full_disk_keeps_the_ledgers_until_there_is_room(tmp_path):
    with tmpfs("1m") as disk:
        node = Node(disk / "a", create_cluster(tmp_path, "a"))
        for total in (1, 2):
            node.write_ledger(create_request(MARCH))
            with contextlib.suppress(OSError):
                (disk / "filler").write_bytes(bytes(1 << 20))
            await node.feature.store_usage()
            assert ["full" in error or "No space" in error for error in list_failures()] == [True]
            (disk / "filler").unlink()
            assert await node.step() == total
        assert not list_damaged_files(node.state_dir)


async def test_the_lines_of_an_earlier_relay_count_once_while_it_writes_beside_a_new_one(node):
    def write(*tokens):
        # Each file takes one line.
        node.write_log(*(create_request(MARCH + n, tokens=n, in_ledger=False) for n in tokens), max_bytes=4)

    write(1, 2, 4, 8, 16)
    assert (await node.step(), node.list_stored_gaps()) == (30, [("a", "rotated")])
    node.serve(create_request(MARCH + 20, tokens=32))
    node.write_log(create_request(MARCH + 21, tokens=64, in_ledger=False))
    assert await node.step() == 126
    node.restart()
    with (node.log / access_log.FILE).open("ab") as file:
        file.write(b'{"id":"torn","ti')
    node.write_log(create_request(MARCH + 22, tokens=128, in_ledger=False))
    write(256, 512)
    assert [await node.step(), await node.step()] == [1022, 1022]
    assert node.list_stored_gaps() == [("a", "rotated"), ("a", "torn")]
    # The daemon is down for longer than the log lasts.
    write(*range(2000, 2005))
    await node.step()
    assert node.list_stored_gaps() == [("a", "rotated"), ("a", "rotated"), ("a", "torn")]


async def test_a_log_of_only_new_lines_adds_neither_usage_nor_a_gap(node):
    node.write_log(*(create_request(MARCH + n) for n in range(9)), max_bytes=4)
    assert (await node.step(), node.list_stored()) == (0, [])


def overwrite(path, offset, data):
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(data)


def damage_rows(path):
    with contextlib.closing(sqlite3.connect(path)) as connection, connection:
        connection.execute("UPDATE entries SET rows = x'00' WHERE since = ?", [MARCH])


@pytest.mark.parametrize(
    ("damage", "kept"),
    [
        (lambda path: os.truncate(path, 0), [0]),
        (lambda path: overwrite(path, 0, bytes(100)), [0]),
        (lambda path: overwrite(path, path.stat().st_size // 8192 * 4096, b"\xff" * 4096), range(900, 1001)),
        (damage_rows, [999]),
    ],
)
async def test_a_damaged_database_is_set_aside_and_reported_and_its_intact_hours_stay(node, damage, kept):
    node.write_ledger(*(create_request(MARCH + hour * HOUR) for hour in range(1000)))
    await node.step()
    damage(node.state_dir / FILE)
    damaged = (node.state_dir / FILE).read_bytes()
    node.restart()
    assert await node.step() in kept
    [aside] = list_damaged_files(node.state_dir)
    assert aside.read_bytes() == damaged
    assert aside.name in str(node.events.emit.call_args)


async def test_a_database_of_a_later_format_and_the_ledgers_stay_unchanged(node):
    await node.step()
    with contextlib.closing(sqlite3.connect(node.state_dir / FILE)) as connection:
        connection.execute(f"PRAGMA user_version = {FORMAT + 1}")
    content = (node.state_dir / FILE).read_bytes()
    ledger = node.write_ledger(create_request(MARCH))
    node.restart()
    await node.feature.store_usage()
    assert ((node.state_dir / FILE).read_bytes(), ledger.exists()) == (content, True)
    assert "install the newer yrnode" in list_failures()[0]


@pytest.mark.parametrize(
    ("names", "router", "keepers"),
    [("a", "node: a", "a"), ("abcde", "node: d", "dab"), ("abcde", "nodes: [e, d, c, b]", "bcd")],
)
def test_three_nodes_keep_the_usage(tmp_path, names, router, keepers):
    assert list_keepers(create_cluster(tmp_path, names, router)) == list(keepers)


@pytest.fixture
async def store(tmp_path):
    with start_etcd(tmp_path / "etcd", ETCD) as etcd:
        store = Store(HttpTransport([etcd.url]))
        yield store
        await store.close()


async def exchange(*nodes, rounds=4):
    for _ in range(rounds):
        for node in nodes:
            await node.feature.store_usage()
            await node.feature.exchange_copies()


async def test_the_copies_refill_a_wiped_node_and_follow_the_cluster(tmp_path, store, monkeypatch):
    def set_recording(node):
        monkeypatch.setattr(node.feature, "_store_ledgers", Mock())
        node.feature._is_recording = True

    monkeypatch.setattr(usage_copies, "BATCH_BYTES", 1000)
    a, b, c, d = (Node(tmp_path / name, create_cluster(tmp_path, "abcd"), store) for name in "abcd")
    a.write_ledger(*(create_request(MARCH + hour * HOUR) for hour in range(20)))
    await exchange(a, b, c, d, rounds=8)
    assert ([node.sum_stored() for node in (a, b, c)], (d.state_dir / FILE).exists()) == ([20] * 3, False)
    idle = await store.list("/yrnode/")
    await exchange(a, b, c, d)
    assert (await store.list("/yrnode/"), len(idle.items)) == (idle, 3)

    # A keeper that is down holds up no other one.
    a.write_ledger(*(create_request(MARCH + hour * HOUR) for hour in range(20)))
    await exchange(a, b, rounds=8)
    set_recording(a)
    await exchange(a, b)
    shutil.rmtree(a.state_dir)
    a = Node(a.state_dir, a.cluster, store)
    a.write_ledger(create_request(MARCH))
    await exchange(a, b, c, rounds=20)
    assert [(node.sum_stored(), node.list_stored_gaps()) for node in (a, b, c)] == [(41, [("a", "wiped")])] * 3

    set_recording(a)
    await exchange(a, b, c)
    b.cluster = c.cluster = d.cluster = create_cluster(tmp_path, "bcd", "node: d")
    await exchange(b, c, d, rounds=20)
    assert (d.sum_stored(), d.list_stored_gaps()) == (41, [("a", "removed"), ("a", "wiped")])
    assert [kv.key.rpartition("usage/")[2] for kv in (await store.list("/yrnode/")).items] == [
        f"receipts/{name}" for name in "bcd"
    ]
