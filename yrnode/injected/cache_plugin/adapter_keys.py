"""Give the blocks of each LoRA adapter keys that identify its files. vLLM's hash has at most its name and path."""

from __future__ import annotations

import json
import secrets
from collections.abc import Callable
from pathlib import Path
from typing import Any

from yrnode.injected.cache_plugin.engine_settings import describe_value
from yrnode.injected.hooks import wrap_method
from yrnode.injected.model_files import hash_model


class AdapterKeys:
    """Samples the files of each adapter that an engine loads, at its start or later."""

    def __init__(self, lora_config: Any) -> None:
        self._settings = json.dumps(describe_value(lora_config), sort_keys=True)
        self._identities: dict[tuple[int, str], str] = {}

    def attach(self, executor: Any, hashes: Any) -> None:
        """`hashes`: vLLM's module that computes the hashes of blocks."""
        wrap_method(hashes, "_gen_lora_extra_hash_keys", self._list_keys)
        wrap_method(executor, "add_lora", self._add_adapter)

    def _add_adapter(self, add: Callable[[Any], bool], lora_request: Any) -> bool:
        before = self._identify(lora_request)
        is_added = add(lora_request)
        # The workers may have a mix of two adapters, whose blocks no other engine must find.
        identity = before if before == self._identify(lora_request) else secrets.token_hex()
        self._identities[lora_request.lora_int_id, lora_request.lora_path] = identity
        return is_added

    def _list_keys(self, list_keys: Callable[[Any], list[Any]], request: Any) -> list[Any]:
        keys = list_keys(request)
        adapter = request.lora_request
        if not adapter:
            return keys
        known = adapter.lora_int_id, adapter.lora_path
        if known not in self._identities:
            # The workers load it for this request.
            self._identities[known] = self._identify(adapter)
        identity = self._identities[known]
        if keys and isinstance(keys[-1], tuple):
            # Since 0.35, a key has a tag, and KV events publish only the name that follows it.
            return [*keys[:-1], (*keys[-1], identity)]
        return [*keys, identity]

    def _identify(self, adapter: Any) -> str:
        try:
            return f"{adapter.lora_path} {hash_model(Path(adapter.lora_path))} {self._settings}"
        except OSError:
            return secrets.token_hex()
