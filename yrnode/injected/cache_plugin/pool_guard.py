"""The circuit breaker and the save gate for the backends Mooncake and memcache, whose failures are return values."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterable
from typing import Any

from yrnode.injected.cache_plugin.breaker import PROBE_KEYS, Breaker
from yrnode.injected.cache_plugin.save_gate import SaveGate
from yrnode.injected.cache_plugin.shared_state import Operation, SharedState
from yrnode.injected.cache_plugin.stores import reloads_own_blocks
from yrnode.injected.hooks import wrap_method

_MOONCAKE_COPIES: dict[str, Operation] = {
    "batch_get_into_multi_buffers": "load",
    "batch_put_from_multi_buffers": "save",
}
"""The client's methods that copy whole blocks. Each returns a code for each key, which is negative for an error."""
_MEMCACHE_COPIES: dict[str, Operation] = {"batch_get_into_layers": "load", "batch_put_from_layers": "save"}
"""The same for memcache, where each code but 0 is an error."""
_FULL_POOL_CODES = {-200, -704}
"""Mooncake's codes for no room and for a missing key."""
_UNREACHABLE = -800
"""Mooncake's code for a block whose lender does not respond."""
_MEMCACHE_LOAD_DIRECTIONS = (1, 2)
"""From the pool to the device, and to the host."""
_FAILED = -1


class _ClientProxy:
    """Stands for a pool's client, whose compiled class allows no patches."""

    def __init__(self, client: Any) -> None:
        self._client = client

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client, name)


class PoolGuard:
    """Guards the backend of one worker.

    It reads the results at the pool's own client, because the backends of some releases only log them.
    """

    def __init__(self, state: SharedState, gate: SaveGate, breaker: Breaker) -> None:
        self._state = state
        self._gate = gate
        self._breaker = breaker
        self._complete_loads = 0

    def attach(self, connector: Any) -> None:
        if getattr(connector, "shared_pool_enabled", False):
            # With `store_tp_size`, vllm-ascend ends the engine at any failure, before it computes on the blocks.
            return
        self._hides_layer_errors = not reloads_own_blocks(connector)
        backend = connector.connector_worker.m_store
        self._exists = backend.exists
        wrap_method(backend, "put", self._save)
        wrap_method(backend, "get", self._load)
        wrap_method(backend, "exists", self._look_up)
        further: dict[str, Callable[..., Any]] = {
            "batch_get_start": self._load_layer,
            "batch_copy_get": self._load_layer,
            "batch_commit": self._commit_layers,
            "batch_write_finish": self._finish_layers,
            # Some backends connect only at their first use.
            "_setup_store": lambda connect, *args, **kwargs: self._watch_client(connect(*args, **kwargs)),
        }
        for name, wrapper in further.items():
            if hasattr(backend, name):
                wrap_method(backend, name, wrapper)
        if backend.store is not None:
            backend.store = self._watch_client(backend.store)

    def _watch_client(self, client: Any) -> _ClientProxy:
        proxy = _ClientProxy(client)
        for copies, is_error in ((_MOONCAKE_COPIES, _is_negative), (_MEMCACHE_COPIES, bool)):
            for name, operation in copies.items():
                if hasattr(client, name):
                    wrap_method(proxy, name, functools.partial(self._copy_blocks, operation, is_error))
        if hasattr(client, "batch_get_into_multi_buffers"):
            wrap_method(proxy, "batch_get_into_multi_buffers", functools.partial(_remove_unreachable, client))
        if hasattr(client, "batch_copy"):
            wrap_method(proxy, "batch_copy", self._copy_layer)
        return proxy

    # Whole blocks

    def _look_up(self, exists: Callable[..., list[int]], keys: list[str]) -> list[int]:
        if self._state.is_open:
            self._state.count("lookup", "skipped")
            return [0] * len(keys)
        codes = exists(keys)
        if errors := list(filter(_is_negative, codes)):
            self._record_failure("lookup", errors)
        else:
            self._breaker.record_success("lookup")
        return codes

    def _load(self, get: Callable[..., Any], keys: list[str], *args: Any, **kwargs: Any) -> Any:
        earlier_loads = self._complete_loads
        codes = get(keys, *args, **kwargs)
        # No codes mean a failure, except on vllm-ascend 0.18, which never returns any.
        has_failed = self._complete_loads == earlier_loads if codes is None else any(codes)
        if has_failed:
            self._gate.record_failed_load()
        return codes

    def _save(self, put: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if self._state.is_open or not self._gate.may_save():
            self._state.count("save", "skipped")
            return False
        return put(*args, **kwargs)

    def _copy_blocks(
        self,
        operation: Operation,
        is_error: Callable[[int], bool],
        copy: Callable[..., list[int]],
        keys: list[str],
        *args: Any,
    ) -> list[int]:
        codes = copy(keys, *args)
        errors = list(filter(is_error, codes))
        if not errors:
            self._complete_loads += operation == "load"
            self._breaker.record_success(operation)
        elif len(errors) < len(keys) or _FULL_POOL_CODES.issuperset(errors):
            # The pool works if it has served some of the keys.
            self._state.count(operation, "missed")
        else:
            self._record_failure(operation, errors)
        return codes

    # Layer by layer. Such a block is visible to others only once its last layer is published.

    def _load_layer(self, load: Callable[..., list[int]], *args: Any, **kwargs: Any) -> list[int]:
        codes = load(*args, **kwargs)
        self._record_layer_load(has_failed=any(map(_is_negative, codes)))
        return codes

    def _copy_layer(
        self, copy: Callable[..., int], pool_addresses: Any, addresses: Any, sizes: Any, direction: int, *args: Any
    ) -> int:
        if direction not in _MEMCACHE_LOAD_DIRECTIONS:
            return copy(pool_addresses, addresses, sizes, direction, *args)
        if self._hides_layer_errors and self._gate.has_step_failed:
            # The step's loading requests fail in any case, and each further layer could wait for a timeout.
            return 0
        code = copy(pool_addresses, addresses, sizes, direction, *args)
        self._record_layer_load(has_failed=code != 0)
        # For an error, some releases end the engine, and others fail requests that share only intact blocks.
        return 0 if self._hides_layer_errors else code

    def _record_layer_load(self, *, has_failed: bool) -> None:
        self._state.count("load", "missed" if has_failed else "succeeded")
        if has_failed:
            self._gate.record_failed_load()

    def _commit_layers(self, commit: Callable[[list[str]], list[int]], keys: list[str]) -> list[int]:
        """Publish blocks in Mooncake. The caller revokes those with an error."""
        return commit(keys) if self._may_publish() else [_FAILED] * len(keys)

    def _finish_layers(self, finish: Callable[..., list[int]], keys: list[str], results: list[int]) -> list[int]:
        """Publish blocks in memcache, which removes those whose result is an error."""
        return finish(keys, results if self._may_publish() else [_FAILED] * len(keys))

    def _may_publish(self) -> bool:
        may_save = self._gate.may_save()
        self._state.count("save", "succeeded" if may_save else "skipped")
        return may_save

    # The breaker

    def _record_failure(self, operation: Operation, codes: Iterable[int]) -> None:
        self._breaker.record_failure(operation, _describe_codes(codes), self._probe)

    def _probe(self) -> None:
        if errors := list(filter(_is_negative, self._exists(PROBE_KEYS))):
            raise _describe_codes(errors)


def _remove_unreachable(client: Any, load: Callable[..., list[int]], keys: list[str], *args: Any) -> list[int]:
    """Load from Mooncake, and remove the keys whose lender has died.

    The master would keep them for minutes, in which they fail further loads on each rank and cannot be saved again.
    """
    codes = load(keys, *args)
    if unreachable := [key for key, code in zip(keys, codes, strict=False) if code == _UNREACHABLE]:
        # Earlier clients cannot remove a key that a lookup has just leased.
        with contextlib.suppress(AttributeError, TypeError):
            client.batch_remove(unreachable, force=True)
    return codes


def _is_negative(code: int) -> bool:
    return code < 0


def _describe_codes(codes: Iterable[int]) -> RuntimeError:
    return RuntimeError(f"the pool returned the error {', '.join(map(str, sorted(set(codes))))}")
