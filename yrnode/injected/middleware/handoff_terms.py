"""A plug-in of both schedulers: decode discards blocks of other weights, of another prompt, or of an ended lease.

Prefill adds its terms to the `kv_transfer_params` of each prompt, which every router passes on. Decode tests them
when the transfer has ended, and treats a violation as a failed transfer. That needs no API server, which may be
frozen. With `MooncakeLayerwiseConnector` the parameters go the other way, so prefill compares the weights.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypedDict, cast

from yrnode.injected.hooks import wrap_method
from yrnode.injected.middleware import connectors, pushed_transfers
from yrnode.injected.middleware.handoffs import hash_prompt
from yrnode.injected.middleware.schedulers import list_connectors
from yrnode.injected.model_files import hash_tensors, hash_weights

log = logging.getLogger("vllm.yrnode")

KEY = "yrnode_terms"
"""The key of the `Terms` in the `kv_transfer_params`."""
USABLE_LEASE = 0.9
"""The share of the connector's timeout that decode may use. The rest lets an abort reach its scheduler."""
REFUSAL = "yrnode: the KV blocks of prefill are refused"
OTHER_WEIGHTS = "its weights differ from those of decode; give both the same files, and restart the outdated group"
OTHER_PROMPT = "they belong to another prompt; the router must send each prompt to prefill by itself"
EXPIRED = "they have arrived after the connector's timeout, and may belong to another prompt"
_PROMPT = "yrnode_prompt"
"""The attribute of prefill's request with the checksum of its prompt, which a connector may shorten later."""
_DEADLINE = "yrnode_deadline"
"""The attribute of decode's request with the monotonic time until which prefill holds its blocks."""


class Terms(TypedDict, total=False):
    files: str
    """A digest of the names and sizes of the weight files."""
    weights: str
    """A digest of samples of these files."""
    layout: str
    """A digest of the names, types and shapes of the tensors, if the files are safetensors."""
    tensors: str
    """A digest of samples of these tensors."""
    prompt: str
    """The checksum of the prompt's tokens."""
    valid_s: float
    """For how long decode may read the blocks. A lease that the connector renews has no such limit."""


def describe_weights(model: Path) -> Terms:
    try:
        files, weights = hash_weights(model)
        of_tensors = hash_tensors(model)
    except OSError as e:
        log.warning("yrnode: the weights of prefill and decode are not compared: %s", e)
        return {}
    terms: Terms = {"files": files, "weights": weights}
    if of_tensors:
        terms["layout"], terms["tensors"] = of_tensors
    return terms


def has_other_weights(own: Terms, offered: Terms) -> bool:
    """Whether the two have the same tensors with another content, as two fine-tunes of one model have.

    Other types or shapes show nothing, because the roles may differ in their quantization. Files with equal names and
    sizes are compared too: they may have another format, and their samples reach further experts.
    """
    has_same_layout = "layout" in own and offered.get("layout") == own["layout"]
    has_same_files = offered.get("files") == own.get("files")
    has_other_tensors = has_same_layout and offered.get("tensors") != own.get("tensors")
    return has_other_tensors or (has_same_files and offered.get("weights") != own.get("weights"))


def has_other_prompt(tokens: list[int], offered: Terms) -> bool:
    """Whether the blocks are those of other tokens. A router may append the token that prefill has generated."""
    checksum = offered.get("prompt")
    return bool(checksum) and checksum != hash_prompt(tokens) and checksum != hash_prompt(tokens[:-1])


def add_terms(scheduler: Any) -> None:
    # A store has keys that identify the model.
    if not all("Store" in type(each).__name__ for each in list_connectors(scheduler.connector)):
        TermsGuard(scheduler).attach()


class TermsGuard:
    def __init__(self, scheduler: Any) -> None:
        self._scheduler = scheduler
        self._weights = describe_weights(Path(scheduler.vllm_config.model_config.model))

    def attach(self) -> None:
        wrap_method(self._scheduler, "_connector_finished", self._offer_blocks)
        wrap_method(self._scheduler, "add_request", self._add_request)
        wrap_method(self._scheduler, "update_from_output", self._end_step)
        for connector in list_connectors(self._scheduler.connector):
            if type(connector).__module__ == pushed_transfers.MODULE:
                wrap_method(connector.connector_scheduler, "_access_metaserver", self._request_push)
                wrap_method(connector, "build_connector_meta", self._refuse_pushes)

    def _request_push(self, send: Callable[..., Any], url: str, message: dict[str, Any]) -> Any:
        return send(url=url, message={**message, KEY: self._weights})

    def _refuse_pushes(self, build: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        metadata = build(*args, **kwargs)
        requests = filter(None, map(self._scheduler.requests.get, metadata.requests))
        if refused := [each.request_id for each in requests if has_other_weights(self._weights, read_terms(each))]:
            log.error("%s: %s", REFUSAL, OTHER_WEIGHTS)
            setattr(metadata, pushed_transfers.REFUSED_IDS, refused)
        return metadata

    def _offer_blocks(self, finish: Callable[..., Any], request: Any, *args: Any, **kwargs: Any) -> Any:
        result = finish(request, *args, **kwargs)
        transfer = result[1]
        if transfer and transfer.get("do_remote_prefill"):
            config = self._scheduler.vllm_config.kv_transfer_config
            lease = connectors.read_lease(transfer, config.kv_connector_extra_config)
            limit = {} if lease.is_renewed else {"valid_s": USABLE_LEASE * lease.duration_s}
            transfer[KEY] = {**self._weights, **limit, "prompt": getattr(request, _PROMPT, "")}
        return result

    def _add_request(self, add: Callable[..., Any], request: Any, *args: Any, **kwargs: Any) -> Any:
        if _read_transfer(request).get("do_remote_decode"):
            setattr(request, _PROMPT, hash_prompt(request.prompt_token_ids or ()))
        valid_s = read_terms(request).get("valid_s")
        if isinstance(valid_s, int | float):
            setattr(request, _DEADLINE, time.monotonic() + valid_s)
        return add(request, *args, **kwargs)

    def _end_step(self, update: Callable[..., Any], step: Any, output: Any, *args: Any, **kwargs: Any) -> Any:
        report = output.kv_connector_output
        for request_id in (report and report.finished_recving) or ():
            request = self._scheduler.requests.get(request_id)
            if request is None or request.is_finished():
                continue
            if violation := self._find_violation(request):
                log.error("%s: %s", REFUSAL, violation)
                # `failed_transfers.py` finds the request there.
                report.invalid_block_ids = {*report.invalid_block_ids, request_id}
            # After a preemption, a request may receive blocks again, from a store.
            setattr(request, _DEADLINE, math.inf)
        return update(step, output, *args, **kwargs)

    def _find_violation(self, request: Any) -> str:
        terms = read_terms(request)
        if has_other_weights(self._weights, terms):
            return OTHER_WEIGHTS
        if has_other_prompt(request.prompt_token_ids or [], terms):
            return OTHER_PROMPT
        if time.monotonic() > getattr(request, _DEADLINE, math.inf):
            return EXPIRED
        return ""


def _read_transfer(request: Any) -> dict[str, Any]:
    """Return the `kv_transfer_params` of a request. A client may have sent anything in their place."""
    return request.kv_transfer_params if isinstance(request.kv_transfer_params, dict) else {}


def read_terms(request: Any) -> Terms:
    terms = _read_transfer(request).get(KEY)
    return cast(Terms, terms if isinstance(terms, dict) else {})
