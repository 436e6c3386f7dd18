"""With `load_async`, let vLLM free the blocks of a request once, and only when all workers have ended its load.

vllm-ascend 0.35 does that by itself. Earlier releases have two faults for a request that ends before it is scheduled.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from yrnode.injected.hooks import wrap_method


class AsyncLoadGuard:
    """Keeps vLLM from freeing the blocks of an asynchronous load too early, twice or never.

    It patches `pool`, the scheduler's side of the store's connector.
    """

    def __init__(self, scheduler: Any, pool: Any) -> None:
        self._scheduler = scheduler
        self._pool = pool
        self._loading: set[str] = set()

    def attach(self) -> None:
        wrap_method(self._pool, "_process_async_load_request", self._describe_load)
        wrap_method(self._pool, "build_connector_meta", self._keep_running_loads)

    def _describe_load(self, describe: Callable[..., Any], request_id: str, *args: Any, **kwargs: Any) -> Any:
        """Keep an asynchronous load from also counting as a save.

        vLLM would free the blocks at the end of that empty save: during the copy, or for a second time.
        """
        load = describe(request_id, *args, **kwargs)
        if load is not None and load.can_save:
            load.can_save = False
            self._pool._request_trackers[request_id].num_saved_tokens = 0
        return load

    def _keep_running_loads(self, build: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Keep the running load of an ended request in the metadata for the workers.

        The store would drop it, so that its blocks would never be freed.
        """
        metadata = build(*args, **kwargs)
        loading: set[str] = getattr(metadata, "loading_req_ids", set())
        for request in map(self._scheduler.requests.get, self._loading):
            if request is not None and request.is_finished():
                loading.add(request.request_id)
        self._loading = set(loading)
        return metadata
