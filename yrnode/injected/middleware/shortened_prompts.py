"""A plug-in of prefill's scheduler: remove the last token of a hybrid model's prompt before the prefix cache lookup.

Decode computes that token. The Mooncake connectors of 0.23 and 0.26 remove it after the lookup, so the engine dies if
all other tokens are cached. The retry of a failed transfer does that to each prompt of whole blocks and one token.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from types import ModuleType
from typing import Any

from yrnode.injected.hooks import patch_when_imported, wrap_method
from yrnode.injected.middleware.failed_transfers import MOONCAKE_MODULES

_METHOD = "on_new_request"


@functools.cache
def register() -> None:
    for name in MOONCAKE_MODULES:
        patch_when_imported(name, _patch_connector)


def _patch_connector(module: ModuleType) -> None:
    """Make the Mooncake connector shorten a prompt on its arrival, in the releases that do it too late.

    0.18 shortens no prompt there, and 0.35 has a method of its own that does the same.
    """
    connector = module.MooncakeConnector
    shortens_prompts = hasattr(module.MooncakeConnectorScheduler, "_truncate_request_for_prefill")
    if shortens_prompts and _METHOD not in vars(connector):
        wrap_method(connector, _METHOD, _shorten_prompt)


def _shorten_prompt(add: Callable[[Any, Any], None], connector: Any, request: Any) -> None:
    add(connector, request)
    scheduler = connector.connector_scheduler
    if (request.kv_transfer_params or {}).get("do_remote_decode") and scheduler.need_truncate:
        # It marks the request, so the connector's own call changes nothing.
        scheduler._truncate_request_for_prefill(request)
