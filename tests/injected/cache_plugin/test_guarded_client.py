"""The circuit breaker around the datasystem's client, with two workers of one engine."""

import threading
import time
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from tests.support.waiting import scale, wait_until
from yrnode.injected.cache_plugin import breaker, guarded_client
from yrnode.injected.cache_plugin.batched_client import MAX_BATCH_KEYS, split_batches
from yrnode.injected.cache_plugin.breaker import PROBE_KEYS, Breaker
from yrnode.injected.cache_plugin.copy_progress import CopyProgress, ProgressSlot
from yrnode.injected.cache_plugin.guarded_client import GuardedClient
from yrnode.injected.cache_plugin.save_gate import STAMP, SaveGate
from yrnode.injected.cache_plugin.settings import Settings
from yrnode.injected.cache_plugin.shared_state import FILE_PREFIX, SharedState, Slot, map_slots
from yrnode.model.cache_breaker import CallCounts
from yrnode.programs.vllm.spec.cache_breaker import read_state_files

KEYS = ["a", "b", "c", "d", "e"]
BLOCKS = [SimpleNamespace(blob_list=[SimpleNamespace(size=5)] * 2)] * len(KEYS)
BATCHES = [["a", "b"], ["c", "d"], ["e"]]
UNAVAILABLE = RuntimeError("code: [RPC unavailable], msg: [the worker is gone]")


class Client:
    """`faults`: by operation, an exception or a function that gives the result."""

    def __init__(self):
        self.calls = {"lookup": [], "load": [], "save": []}
        self.faults = {}

    def _call(self, operation, keys, result):
        self.calls[operation].append(keys)
        fault = self.faults.get(operation)
        if isinstance(fault, Exception):
            raise fault
        return fault(keys) if fault else result

    def exist(self, keys):
        return self._call("lookup", keys, [True] * len(keys))

    def mget_h2d(self, keys, *lists):
        assert {len(each) for each in lists} == {len(keys)}
        return self._call("load", keys, [])

    def mset_d2h(self, keys, *lists):
        assert {len(each) for each in lists} == {len(keys)}
        return self._call("save", keys, None)

    mget_h2d_from_multi_buffers = mget_h2d
    mset_d2h_from_multi_buffers = mset_d2h


class Worker:
    def __init__(self, directory, index, *, lookup_timeout_s=60, copy_timeout_s=60, enabled=True):
        self.state = SharedState(map_slots(directory / f"{FILE_PREFIX}0", Slot, 3), index)
        self.gate = SaveGate(self.state)
        self.client = Client()
        settings = Settings(enabled, lookup_timeout_s, copy_timeout_s, batch_bytes=20, directory=str(directory))
        own_breaker = Breaker(self.state, is_enabled=enabled)
        progress = CopyProgress(ProgressSlot())
        self.guarded = GuardedClient(self.client, settings, self.state, self.gate, own_breaker, progress)

    def begin_step(self, step, processed, *, is_saving=False):
        self.gate.begin_step(SimpleNamespace(requests=["a"], **{STAMP: (step, processed)}), is_saving=is_saving)

    def lookup(self):
        return self.guarded.exist(KEYS)

    def load(self):
        return self.guarded.mget_h2d(KEYS, BLOCKS)

    def save(self):
        """Return whether it has reached the client."""
        self.client.calls["save"].clear()
        self.guarded.mset_d2h(KEYS, BLOCKS)
        return bool(self.client.calls["save"])

    def recover(self):
        self.client.faults.clear()
        wait_until(lambda: not self.state.is_open)


@pytest.fixture(autouse=True)
def pauses(monkeypatch):
    """The pauses of the probe, which are recorded and shortened."""
    recorded = []
    monkeypatch.setattr(breaker, "time", SimpleNamespace(sleep=lambda s: (recorded.append(s), time.sleep(0.005))))
    return recorded


@pytest.mark.parametrize(
    ("sizes", "lengths"),
    [([], []), ([4, 6, 1], [2, 1]), ([30, 1, 30], [1, 1, 1]), ([0] * (MAX_BATCH_KEYS + 1), [MAX_BATCH_KEYS, 1])],
)
def test_batches_have_a_limit_of_bytes_and_of_keys(sizes, lengths):
    assert [len(sizes[part]) for part in split_batches(sizes, 10)] == lengths


def test_a_healthy_cache_gets_every_call_in_batches(tmp_path):
    worker = Worker(tmp_path, 0)
    buffers = [[5, 5]] * len(KEYS)
    assert worker.guarded.batch_is_exist(["k"] * (MAX_BATCH_KEYS + 1)) == [1] * (MAX_BATCH_KEYS + 1)
    assert worker.load() == worker.guarded.mget_h2d_from_multi_buffers(KEYS, buffers, buffers) == []
    worker.lookup()
    worker.save()
    worker.guarded.mset_d2h_from_multi_buffers(KEYS, buffers, buffers)
    assert worker.client.calls["load"] == worker.client.calls["save"] == BATCHES * 2
    assert set(read_state_files(tmp_path).calls.values()) == {CallCounts(succeeded=2)}


@pytest.mark.parametrize("operation", ["lookup", "load", "save"])
def test_an_error_keeps_all_workers_from_the_cache_until_a_probe_succeeds(tmp_path, operation):
    failing, other = Worker(tmp_path, 0), Worker(tmp_path, 1)

    def die(_keys):
        failing.client.faults["lookup"] = UNAVAILABLE
        raise UNAVAILABLE

    failing.client.faults[operation] = die
    getattr(failing, operation)()
    wait_until(lambda: failing.client.calls["lookup"].count(PROBE_KEYS) > 3)
    assert (other.lookup(), other.save(), other.load()) == ([False] * len(KEYS), False, KEYS)
    assert not any(other.client.calls.values())
    report = read_state_files(tmp_path)
    assert (report.is_open, report.openings, report.calls[operation]) == (True, 1, CallCounts(failed=1, skipped=1))
    assert "the worker is gone" in report.last_error
    failing.recover()
    assert all(other.lookup())


def test_no_probe_enables_a_disabled_cache_and_its_saves_are_reported_as_failed(tmp_path):
    worker = Worker(tmp_path, 0)
    worker.client.faults["lookup"] = UNAVAILABLE
    worker.lookup()
    worker.state.disable_cache("unknown release")
    worker.client.faults.clear()
    wait_until(lambda: not worker.state.own.is_open)
    with pytest.raises(RuntimeError, match="not saved"):
        worker.guarded.mset_d2h_from_multi_buffers(["a"], [[0]], [[5]])


def test_a_load_does_not_wait_for_a_worker_that_has_died_since_its_lookup(tmp_path):
    worker = Worker(tmp_path, 0)
    worker.client.faults["lookup"] = UNAVAILABLE
    assert worker.load() == KEYS
    assert not worker.client.calls["load"]
    worker.recover()


def test_a_lookup_that_hangs_is_abandoned(tmp_path):
    worker = Worker(tmp_path, 0, lookup_timeout_s=0.1)
    released = threading.Event()
    worker.client.faults["lookup"] = lambda _: released.wait(scale(60))
    assert worker.lookup() == worker.lookup() == [False] * len(KEYS)
    assert read_state_files(tmp_path).calls["lookup"] == CallCounts(failed=1, skipped=1)
    released.set()
    worker.recover()


@pytest.mark.parametrize(("missing", "counts"), [([], CallCounts(succeeded=1)), (["a"], CallCounts(failed=1))])
def test_a_slow_copy_is_awaited_and_fails_only_if_it_is_incomplete(tmp_path, missing, counts):
    worker = Worker(tmp_path, 0, copy_timeout_s=0.05)
    worker.client.faults["load"] = lambda _: time.sleep(0.1) or missing
    assert bool(worker.load()) == bool(missing)
    assert read_state_files(tmp_path).calls["load"] == counts
    worker.recover()


@pytest.mark.parametrize(
    ("operation", "fault"),
    [
        ("load", lambda keys: keys[1:]),
        ("load", RuntimeError("code: [Key not found], msg: [none of them]")),
        ("save", RuntimeError("code: [Out of memory], msg: [no space]")),
    ],
)
def test_a_full_cache_opens_no_breaker(tmp_path, operation, fault):
    worker = Worker(tmp_path, 0)
    worker.client.faults[operation] = fault
    getattr(worker, operation)()
    report = read_state_files(tmp_path)
    assert (report.openings, report.calls[operation]) == (0, CallCounts(missed=1))


def test_the_pause_grows_until_the_failed_operation_succeeds(tmp_path, pauses):
    worker = Worker(tmp_path, 0)
    for fault in (UNAVAILABLE, UNAVAILABLE, UNAVAILABLE, None, UNAVAILABLE):
        worker.client.faults["load"] = fault
        worker.lookup()
        worker.load()
        worker.recover()
    assert pauses == [1, 1.5, 2.25, 1]


@pytest.mark.parametrize("enabled", [True, False])
def test_no_worker_saves_until_the_scheduler_has_processed_a_failed_load(tmp_path, enabled):
    failing, other = Worker(tmp_path, 0, enabled=enabled), Worker(tmp_path, 1, enabled=enabled)
    failing.begin_step(7, processed=5)
    failing.client.faults["load"] = lambda keys: [key for key in keys if key == "d"]
    assert failing.load() == ["c", "d", "e"]
    for step, processed, is_saving in ((7, 5, False), (8, 6, False), (9, 7, True)):
        other.begin_step(step, processed, is_saving=is_saving)
        assert not other.save()
    other.begin_step(10, processed=7)
    assert other.save()


def test_without_the_breaker_copies_are_split_and_an_error_fails_only_its_own_call(tmp_path):
    worker = Worker(tmp_path, 0, enabled=False)
    worker.save()
    assert worker.load() == []
    assert worker.client.calls == {"lookup": [], "load": BATCHES, "save": BATCHES}
    worker.client.faults["load"] = UNAVAILABLE
    assert worker.load() == KEYS
    assert not worker.state.is_open
    assert all(worker.lookup())


def test_a_disabled_cache_is_reported_as_an_open_breaker_with_its_reason(tmp_path):
    worker = Worker(tmp_path, 0)
    worker.state.disable_cache("unknown release")
    worker.state.record_error("a later probe has failed")
    report = read_state_files(tmp_path)
    assert (report.defect, report.is_open) == ("", True)
    assert report.last_error.startswith("unknown release")


@pytest.mark.parametrize("message", ["AK/SK or token not provide", "The AK/SK authorized failed."])
def test_a_rank_that_the_worker_rejects_serves_without_the_cache(tmp_path, message):
    worker = Worker(tmp_path, 0)
    worker.client.init = Mock(side_effect=RuntimeError(message))
    worker.guarded.init()
    worker.guarded.pre_register_device_memory([1], [1])
    assert (worker.lookup(), worker.client.calls["lookup"]) == ([False] * len(KEYS), [])
    assert "DATASYSTEM_SECRET_KEY" in read_state_files(tmp_path).last_error


def test_a_start_waits_for_a_worker_that_restarts(tmp_path):
    worker = Worker(tmp_path, 0)
    worker.client.init = Mock(side_effect=[RuntimeError("code: [RPC peer dead], msg: [Connection refused]"), None])
    worker.guarded.init()
    assert (worker.client.init.call_count, worker.lookup()) == (2, [True] * len(KEYS))


def test_any_lasting_failure_to_connect_ends_the_start(tmp_path, monkeypatch):
    monkeypatch.setattr(guarded_client, "CONNECT_PATIENCE_S", 0.5)
    worker = Worker(tmp_path, 0)
    worker.client.init = Mock(side_effect=UNAVAILABLE)
    with pytest.raises(RuntimeError, match=r"cannot connect to its worker: .*the worker is gone"):
        worker.guarded.init()


def test_copies_stay_in_the_thread_that_has_the_device(tmp_path):
    worker = Worker(tmp_path, 0)
    threads = []
    worker.client.faults = dict.fromkeys(("load", "save"), lambda _: threads.append(threading.current_thread()))
    worker.load()
    worker.save()
    assert threads == [threading.current_thread()] * 2 * len(BATCHES)
