"""The rank's plug-in reports failed transfers. The classes here treat a failure as those of each release do."""

import sys
from types import ModuleType, SimpleNamespace

import pytest

from yrnode.injected.middleware import failed_transfers, shortened_prompts
from yrnode.injected.middleware.failed_transfers import MOONCAKE_MODULES, NIXL_MODULES, SCHEDULER_MODULE

WAITING = "WAITING_FOR_REMOTE_KVS"


@pytest.fixture
def patch(monkeypatch):
    """Returns a function that registers a plug-in for a module with new subclasses of the given classes."""
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))

    def patch_module(name, plugin=failed_transfers, **classes):
        module = ModuleType(name)
        for key, base in classes.items():
            methods = {each: method for each, method in vars(base).items() if not each.startswith("__")}
            setattr(module, key, type(key, (base,), {**methods, "__module__": name}))
        monkeypatch.setitem(sys.modules, name, module)
        plugin.register.__wrapped__()
        return module

    return patch_module


class Connector:
    def get_block_ids_with_load_errors(self):
        return set()

    def on_new_request(self, request):
        pass


class SilentThread:
    """Mooncake V1 of 0.18. It runs a task at once, and so before its worker tracks the request."""

    def __init__(self):
        self.tracked = set()
        self.done = set()
        self.task_tracker = SimpleNamespace(add_req_to_process=self.tracked.add)

    def add_request(self, request_id, error=None):
        try:
            self.transfer({"request_id": request_id, "error": error})
        except RuntimeError:
            pass
        finally:
            self.done |= {request_id} & self.tracked

    def transfer(self, task):
        self._transfer_kv_cache(task)

    def _transfer_kv_cache(self, task):
        if task["error"]:
            raise task["error"]


class HybridThread(SilentThread):
    """MooncakeHybridConnector with several KV cache groups."""

    _transfer_kv_cache_all_groups = SilentThread._transfer_kv_cache

    def transfer(self, task):
        self._transfer_kv_cache_all_groups(task)


class MarkingThread:
    """Mooncake V1 since 0.23."""

    def __init__(self):
        self.failed_requests = set()
        self.invalid_block_ids = set()

    def _mark_failed_recv_request(self, request_id, local_block_ids):
        self.failed_requests.add(request_id)
        self.invalid_block_ids.update(local_block_ids[0])


class ShorteningScheduler:
    def __init__(self, need_truncate):
        self.need_truncate = need_truncate

    def _truncate_request_for_prefill(self, request):
        request.prompt_token_ids.pop()


class NixlWorker(Connector):
    def _log_failure(self, failure_type, req_id, msg=""):
        self.logged = failure_type, req_id, msg

    def _handle_failed_transfer(self, req_id, handle):
        self.released = handle


class Scheduler:
    def __init__(self, *, groups=1, recomputes=False, **statuses):
        self.groups = groups
        self.recompute_kv_load_failures = recomputes
        self.failed_recving_kv_req_ids = set()
        self.requests = {
            name: SimpleNamespace(
                request_id=name, status=SimpleNamespace(name=status), num_computed_tokens=300, num_cached_tokens=-1
            )
            for name, status in statuses.items()
        }

    def _handle_invalid_blocks(self, invalid_block_ids, num_scheduled_tokens=None):
        if self.groups > 1:
            raise ValueError("too many values to unpack")
        self.handled = invalid_block_ids, num_scheduled_tokens
        return {"loading"}


@pytest.mark.parametrize(
    ("name", "thread_class"), [*zip(MOONCAKE_MODULES, (SilentThread, HybridThread), strict=True)]
)
def test_a_failure_that_mooncake_only_logs_is_reported_once_and_its_transfer_ends(patch, name, thread_class):
    module = patch(name, MooncakeConnector=Connector, KVCacheRecvingThread=thread_class)
    thread, connector = module.KVCacheRecvingThread(), module.MooncakeConnector()
    thread.add_request(request_id="good")
    thread.add_request(request_id="bad", error=RuntimeError("Mooncake transfer failed, ret: -1"))
    assert thread.done == {"good", "bad"}
    assert connector.get_block_ids_with_load_errors() == {"bad"}
    assert connector.get_block_ids_with_load_errors() == set()


@pytest.mark.parametrize("block_ids", [([3, 4],), ([3], [7]), ([], [7]), []])
def test_mooncake_reports_the_request_instead_of_the_blocks_of_its_first_group(patch, block_ids):
    module = patch(MOONCAKE_MODULES[0], MooncakeConnector=Connector, KVCacheRecvingThread=MarkingThread)
    thread = module.KVCacheRecvingThread()
    thread._mark_failed_recv_request("bad", block_ids)
    assert (thread.failed_requests, thread.invalid_block_ids) == ({"bad"}, set())
    assert module.MooncakeConnector().get_block_ids_with_load_errors() == {"bad"}


def test_a_connector_that_reports_requests_is_left_alone(patch):
    reporting = type("Reporting", (Connector,), {"get_transfer_results": None})
    module = patch(MOONCAKE_MODULES[0], MooncakeConnector=reporting, KVCacheRecvingThread=MarkingThread)
    thread = module.KVCacheRecvingThread()
    thread._mark_failed_recv_request("bad", ([3],))
    assert thread.invalid_block_ids == {3}
    assert module.MooncakeConnector().get_block_ids_with_load_errors() == set()


@pytest.mark.parametrize(
    ("name", "class_name"),
    [*zip(NIXL_MODULES, ("NixlConnectorWorker", "NixlConnectorWorker", "NixlBaseConnectorWorker"), strict=True)],
)
def test_nixl_reports_each_failure_of_a_read(patch, name, class_name):
    worker = getattr(patch(name, **{class_name: NixlWorker}), class_name)()
    failures = {"handshake_failed", "transfer_failed", "transfer_exception", "transfer_setup_failed"}
    for failure in (*failures, "notification_failed"):
        worker._log_failure(failure_type=failure, req_id=failure)
    worker._log_failure(failure_type="handshake_setup_failed", req_id=None, msg="why")
    assert worker.logged == ("handshake_setup_failed", None, "why")
    worker._handle_failed_transfer("expired", 7)
    assert worker.released == 7
    assert worker.get_block_ids_with_load_errors() == {*failures, "expired"}


@pytest.mark.parametrize("groups", [1, 2])
def test_only_a_request_that_waits_for_the_failed_transfer_fails(patch, groups):
    statuses = {"bad": WAITING, "other": WAITING, "cancelled": "FINISHED_ABORTED", "cached": "RUNNING"}
    scheduler = patch(SCHEDULER_MODULE, Scheduler=Scheduler).Scheduler(groups=groups, **statuses)
    assert scheduler._handle_invalid_blocks({"bad", "cancelled", "cached", "unknown"}, {}) == {"bad"}
    assert scheduler.failed_recving_kv_req_ids == set()


@pytest.mark.parametrize("groups", [1, 2])
def test_with_the_policy_recompute_no_token_of_the_request_counts_as_computed(patch, groups):
    scheduler_class = patch(SCHEDULER_MODULE, Scheduler=Scheduler).Scheduler
    scheduler = scheduler_class(groups=groups, recomputes=True, bad=WAITING, other=WAITING)
    assert scheduler._handle_invalid_blocks({"bad"}, {}) == set()
    assert scheduler.failed_recving_kv_req_ids == {"bad"}
    assert [each.num_computed_tokens for each in scheduler.requests.values()] == [0, 300]


def test_vllm_still_gets_the_blocks_of_other_connectors_and_no_failed_request_has_a_negative_count(patch):
    scheduler = patch(SCHEDULER_MODULE, Scheduler=Scheduler).Scheduler(bad=WAITING, loading=WAITING, other=WAITING)
    assert scheduler._handle_invalid_blocks({"bad", 5, 6}, {"running": 1}) == {"bad", "loading"}
    assert scheduler.handled == ({5, 6}, {"running": 1})
    assert [each.num_cached_tokens for each in scheduler.requests.values()] == [0, 0, -1]


@pytest.mark.parametrize("name", MOONCAKE_MODULES)
@pytest.mark.parametrize(
    ("is_hybrid", "params", "prompt"),
    [
        (True, {"do_remote_decode": True}, [1, 2]),
        (False, {"do_remote_decode": True}, [1, 2, 3]),
        (True, {"do_remote_prefill": True}, [1, 2, 3]),
        (True, None, [1, 2, 3]),
    ],
)
def test_prefill_shortens_the_prompt_of_a_hybrid_model_on_arrival(patch, name, is_hybrid, params, prompt):
    classes = {"MooncakeConnector": type("Old", (Connector,), {}), "MooncakeConnectorScheduler": ShorteningScheduler}
    connector = patch(name, shortened_prompts, **classes).MooncakeConnector()
    connector.connector_scheduler = ShorteningScheduler(is_hybrid)
    request = SimpleNamespace(kv_transfer_params=params, prompt_token_ids=[1, 2, 3])
    connector.on_new_request(request)
    assert request.prompt_token_ids == prompt


def test_an_unknown_release_only_gets_a_warning(patch, caplog):
    patch(MOONCAKE_MODULES[0], MooncakeConnector=Connector)
    assert f"cannot patch {MOONCAKE_MODULES[0]}" in caplog.text
