"""The guard around a worker's connector with Mooncake or memcache, in the shapes that the releases have."""

import queue
import threading
import time
from types import SimpleNamespace

import pytest

from tests.support.waiting import scale, wait_until
from yrnode.injected.cache_plugin import breaker
from yrnode.injected.cache_plugin.connector_guard import ConnectorGuard
from yrnode.injected.cache_plugin.copy_progress import CopyProgress, ProgressSlot
from yrnode.injected.cache_plugin.save_gate import STAMP
from yrnode.injected.cache_plugin.settings import Settings
from yrnode.injected.cache_plugin.shared_state import SharedState, Slot
from yrnode.injected.cache_plugin.stores import CONNECTOR_MODULE, STORES

KEYS = ["a", "b"]
SETTINGS = Settings(True, 1, 5, 1 << 20, "")


class Client:
    """Has the methods of both pools' clients. `codes`: what each one returns in place of a success."""

    def __init__(self):
        self.codes = {}
        self.calls = []

    def _call(self, name, success):
        self.calls.append(name)
        return self.codes.get(name, success)

    def batch_is_exist(self, keys):
        return self._call("exist", [1] * len(keys))

    def batch_get_into_multi_buffers(self, keys):
        return self._call("get", [512] * len(keys))

    def batch_put_from_multi_buffers(self, keys):
        return self._call("put", [0] * len(keys))

    def batch_remove(self, keys, force):
        self.calls.append(("remove", keys, force))

    def batch_copy(self, *_):
        return self._call("copy", 0)


class Backend:
    """Like that of 0.18, it returns no codes. Like some later ones, it connects at its first use."""

    def __init__(self, client):
        self.client = client
        self.store = None
        self.published = []

    def _setup_store(self):
        return self.client

    def exists(self, keys):
        return self.store.batch_is_exist(keys)

    def get(self, keys):
        if self.store:
            self.store.batch_get_into_multi_buffers(keys)

    def put(self, keys):
        self.store.batch_put_from_multi_buffers(keys)

    def batch_commit(self, keys):
        self.published += keys
        return [0] * len(keys)

    def batch_write_finish(self, keys, results):
        return self.batch_commit([key for key, result in zip(keys, results, strict=True) if result == 0])

    def batch_get_key_info(self, keys):
        return [SimpleNamespace(size=lambda: 512)] * len(keys)

    def batch_add_lease(self, keys):
        return self.client.codes.pop("lease", [0] * len(keys))


class BaseConnector:
    def __init__(self, *, slots=None, index=0, spans_nodes=False, use_layerwise=False, connects=True, **worker):
        self.client = Client()
        self.backend = Backend(self.client)
        self.use_layerwise = use_layerwise
        self.invalid_blocks = set()
        defaults = {"m_store": self.backend, "kv_send_thread": None, "kv_recv_thread": None}
        self.connector_worker = SimpleNamespace(**defaults | worker)
        self.state = SharedState(slots or [Slot()], index)
        progress = CopyProgress(ProgressSlot())
        ConnectorGuard(STORES[0], self, SETTINGS, progress, self.state, spans_nodes=spans_nodes).attach_to_worker()
        if connects:
            self.backend.store = self.backend._setup_store()

    def do_nothing(self, *_):
        pass

    bind_connector_metadata = wait_for_save = register_kv_caches = wait_for_layer_load = do_nothing

    def get_block_ids_with_load_errors(self):
        return self.invalid_blocks

    def begin_step(self, step, processed, *, loads=False, preempted=()):
        request = SimpleNamespace(req_id="r", load_spec=SimpleNamespace(can_load=loads))
        stamp = {STAMP: (step, processed)}
        self.bind_connector_metadata(SimpleNamespace(requests=[request], preempted_req_ids=preempted, **stamp))

    def saves(self):
        self.client.calls.clear()
        self.backend.put(KEYS)
        return "put" in self.client.calls


class EarlyConnector(BaseConnector):
    __module__ = CONNECTOR_MODULE


class Connector(BaseConnector):
    __module__ = CONNECTOR_MODULE
    get_block_ids_with_load_errors = BaseConnector.get_block_ids_with_load_errors


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch):
    monkeypatch.setattr(breaker, "time", SimpleNamespace(sleep=lambda _: time.sleep(0.005)))


@pytest.mark.parametrize("kind", [Connector, EarlyConnector])
def test_a_hidden_failure_is_reported_as_its_step_and_stops_the_saves_of_all_workers(kind):
    slots = [Slot(), Slot()]
    failing, other = kind(slots=slots), kind(slots=slots, index=1)
    failing.begin_step(6, processed=4)
    failing.backend.get(KEYS)
    assert failing.get_block_ids_with_load_errors() == set()
    failing.begin_step(7, processed=5)
    failing.client.codes["get"] = [512, -800]
    failing.backend.get(KEYS)
    assert [failing.get_block_ids_with_load_errors() for _ in range(2)] == [{-7}, set()]
    saved = []
    for step in (7, 8, 9):
        other.begin_step(step, processed=step - 2)
        saved.append(other.saves())
    assert saved == [False, False, True]


def test_a_load_of_a_backend_that_has_not_connected_fails():
    connector = Connector(connects=False)
    connector.backend.get(KEYS)
    assert connector.get_block_ids_with_load_errors() == {-1}


@pytest.mark.parametrize(
    ("settings", "reported", "expected"),
    [({}, {3}, {3}), ({"use_layerwise": True}, {3}, {3, -1}), ({"load_async": True}, set(), set())],
)
def test_the_step_is_left_out_where_the_store_traces_the_failure_itself(settings, reported, expected):
    connector = Connector(**settings)
    connector.client.codes["get"] = [-704, -704]
    connector.invalid_blocks = reported
    connector.backend.get(KEYS)
    assert connector.get_block_ids_with_load_errors() == expected


@pytest.mark.parametrize(
    ("call", "codes", "openings"),
    [
        ("get", [-704, -704], 0),
        ("get", [512, -800], 0),
        ("get", [-800, -800], 1),
        ("put", [-200, -200], 0),
        ("put", [-900, -900], 1),
    ],
)
def test_only_a_pool_that_serves_no_key_and_is_not_full_opens_the_breaker(call, codes, openings):
    connector = Connector()
    connector.client.codes[call] = codes
    getattr(connector.backend, call)(KEYS)
    assert connector.state.own.openings == openings
    wait_until(lambda: not connector.state.is_open)


@pytest.mark.parametrize(("codes", "removals"), [([512, -800], [("remove", ["b"], True)]), ([-704, -900], [])])
def test_only_the_keys_of_a_dead_lender_are_removed(codes, removals):
    connector = Connector()
    connector.client.codes["get"] = codes
    connector.backend.get(KEYS)
    assert [call for call in connector.client.calls if call[0] == "remove"] == removals
    wait_until(lambda: not connector.state.is_open)


def test_without_its_master_the_pool_is_bypassed_until_a_probe_succeeds():
    connector = Connector()
    connector.client.codes["exist"] = [-900, -900]
    connector.backend.exists(KEYS)
    assert (connector.backend.exists(KEYS), connector.saves()) == ([0, 0], False)
    assert b"-900" in connector.state.own.error
    connector.client.codes.clear()
    wait_until(lambda: connector.backend.exists(KEYS) == [1, 1])


@pytest.mark.parametrize(
    ("settings", "expected"),
    [({}, [True, False, False, True]), ({"load_async": True}, [True] * 4), ({"layerwise_offload": True}, [True] * 4)],
)
def test_a_rank_on_several_nodes_does_not_save_while_a_step_computes_on_a_load(settings, expected):
    connector = Connector(spans_nodes=True, **settings)
    saved = []
    for step in (6, 7, 8, 9):
        connector.begin_step(step, processed=step - 2, loads=step == 7)
        saved.append(connector.saves())
    assert saved == expected


@pytest.mark.parametrize(("is_offloading", "codes", "copies"), [(False, [0, 0], 1), (True, [-1, -1], 2)])
def test_no_block_is_published_after_a_layer_has_failed_to_load(is_offloading, codes, copies):
    connector = Connector(use_layerwise=True, layerwise_offload=is_offloading)
    backend = connector.backend
    backend.batch_write_finish(["early"], [0])
    connector.client.codes["copy"] = -1
    assert [backend.store.batch_copy([], [], [], 1) for _layer in range(2)] == codes
    assert connector.client.calls.count("copy") == copies
    backend.batch_write_finish(KEYS, [0, 0])
    assert backend.batch_commit(KEYS) == [-1, -1]
    assert (backend.published, connector.get_block_ids_with_load_errors()) == (["early"], {-1})


@pytest.mark.parametrize(("reaction", "expected"), [("log", {-1}), ("raise", {-1}), ("retry", set())])
def test_a_lost_lease_fails_the_step_and_not_the_engine(reaction, expected):
    def prepare(_requests):
        connector.backend.batch_get_key_info(KEYS)
        connector.backend.batch_add_lease(KEYS)
        if reaction == "raise":
            raise RuntimeError("Layerwise multi-group KV load failed")
        if reaction == "retry":
            connector.backend.batch_add_lease(["b"])

    connector = Connector(use_layerwise=True, _prepare_load_gvas=prepare)
    connector.client.codes["lease"] = [0, -1]
    request = SimpleNamespace(load_spec=SimpleNamespace(can_load=True))
    connector.connector_worker._prepare_load_gvas([request])
    assert connector.get_block_ids_with_load_errors() == expected
    assert request.load_spec.can_load == (reaction != "raise")


def test_a_layer_waits_for_its_load_beyond_the_timeout_of_the_store():
    loaded = threading.Event()
    Connector(use_layerwise=True, layer_load_finished_events=[loaded]).register_kv_caches({})
    threading.Timer(0.05, loaded.set).start()
    assert loaded.wait(timeout=0)


def test_an_early_store_ends_its_saves_before_a_step_reuses_the_blocks_of_a_preempted_request():
    saved = []
    sender = SimpleNamespace(request_queue=queue.Queue(), _handle_request=saved.append)
    connector = EarlyConnector(kv_send_thread=sender, load_async=True)
    connector.register_kv_caches({})
    sender.request_queue.put("blocks")
    threading.Timer(0.05, lambda: sender._handle_request(sender.request_queue.get())).start()
    step = threading.Thread(target=lambda: connector.begin_step(2, 0, preempted={"r"}), daemon=True)
    step.start()
    step.join(scale(30))
    assert (step.is_alive(), saved, sender.request_queue.unfinished_tasks) == (False, ["blocks"], 0)
    assert not connector.connector_worker.load_async
