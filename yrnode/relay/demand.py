"""Read the properties of a request that decide where it is sent."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from typing import Any

from msgspec import Struct

from yrnode.injected.middleware import marks
from yrnode.injected.middleware.outline import ARRAY
from yrnode.relay.conversation import hash_beginning, is_later_turn
from yrnode.relay.protocol.paths import may_reach_engine
from yrnode.relay.rank_choice import Target

_FORM_MODEL = re.compile(rb'; name="model"\r\n(?:[^\r\n]{1,256}\r\n){0,4}\r\n([^\r\n]{1,4096})\r\n--')
"""Matches the field `model` of a multipart form, which is how audio is uploaded."""
MAX_MODEL_LENGTH = 4096
"""The length at which a model's name is cut, so that a request does not keep its body twice."""
MAX_SEQUENCES = 4096
"""The most sequences that one request counts as, whatever number its body has."""
_BY_RESPONSE_ID = re.compile("GET .*/responses/[^/]+|POST .*/responses/[^/]+/cancel")
_STATE_FIELDS = ("previous_response_id", "conversation", "store", "kv_transfer_params")


class Demand(Struct, frozen=True):
    """The properties of a request that decide where it is sent."""

    method: str
    path: str
    """The path as it is passed on. A router does not decode it before it matches its routes."""
    model: str = ""
    """The name of the model, or an empty string if the request has none."""
    conversation: bytes | None = None
    """The hash of the conversation's beginning."""
    fits_vllm_router: bool = True
    """Whether vllm-router accepts the body. It rejects some that vLLM accepts, with status 422."""
    prompts: int = 1
    size: int = 0
    """The size of the body in bytes, as an estimate of the prompt's length."""
    is_later_turn: bool = False
    has_previous_response: bool = False
    sequences: int = 1
    """How many of a rank's `max-num-seqs` the request needs, for all its prompts and choices."""
    found_ranks_full: bool = False
    """Whether the request had to wait in the fair queue because all its ranks were full."""
    congested_ranks: frozenset[Target] = frozenset()
    """The full ranks that the request should avoid, because another client's requests there may never end."""
    searched_ranks: frozenset[Target] = frozenset()
    """The ranks that were already tried, and lack the stored response that the request needs."""
    has_side_effects: bool = False
    """Whether the request reads or writes the state of one rank, or has tools that vLLM calls itself."""
    names_blocks: bool = False
    """Whether its `kv_transfer_params` name the KV blocks that decode should fetch."""
    rejected_by: Target | None = None
    """The rank or the router that has rejected the request, if it is now tried on another replica."""
    ignores_avoidance: bool = False
    """Whether the request may go to an avoided replica, and so show whether that has recovered."""
    has_several_choices: bool = False
    """Whether `n` is anything but 1. vLLM also reads it from a text or a float."""
    opening: int = 0
    """The checksum of the prompt's opening, or 0. Only the record uses it."""

    @property
    def load(self) -> int:
        """The load that the request counts as: half of its sequences, rounded up.

        They end at different times, so counting all of them would leave capacity unused.
        """
        return math.ceil(self.sequences / 2)

    def measure_load(self, rank: Target) -> int:
        """Return the request's load at a rank. It is capped at the rank's capacity, to leave room in its queue."""
        return min(self.load, rank.capacity)

    @property
    def has_response_id_in_path(self) -> bool:
        """Whether the request fetches or cancels a stored response. It then has no body, and so names no model."""
        return "/responses/" in self.path and _BY_RESPONSE_ID.fullmatch(f"{self.method} {self.path}") is not None

    @property
    def needs_stored_response(self) -> bool:
        """Whether the request refers to a stored response, which only one rank has."""
        return self.has_previous_response or self.has_response_id_in_path

    @property
    def may_reach_engine(self) -> bool:
        """Whether an engine may compute a prompt for the request.

        With `kind: relay`, an unknown path passes prefill too, so decode never gets an ordinary prompt.
        """
        return may_reach_engine(self.method, self.path)


def read_demand(
    method: str, path: str, fields: Mapping[str, Any], body: bytes, *, has_router: bool = True, salt: str = ""
) -> Demand:
    """Return the `Demand` of a request.

    `fields`: the body's outline, which is empty unless it is a JSON object.
    `has_router`: a router is behind the relay. `salt`: that of the key's prefix cache.
    """
    prompts = _count_prompts(fields)
    conversation, opening = hash_beginning(fields, salt)
    transfer = fields.get("kv_transfer_params")
    return Demand(
        method,
        path,
        _read_model(fields, body),
        conversation,
        has_router and _fits_vllm_router(path, fields),
        prompts,
        len(body),
        is_later_turn(fields),
        path.endswith(marks.RESPONSES) and bool(fields.get("previous_response_id")),
        has_side_effects=_has_side_effects(path, fields),
        names_blocks=isinstance(transfer, dict) and bool(transfer.get("remote_block_ids")),
        sequences=_count_sequences(fields, prompts),
        has_several_choices=fields.get("n") not in (None, 1, "1"),
        opening=opening,
    )


def _count_sequences(fields: Mapping[str, Any], prompts: int) -> int:
    prompts = max(1, prompts, _count_items(fields.get("input")))
    choices = fields.get("n")
    return min(prompts * max(1, choices if isinstance(choices, int) else 1), MAX_SEQUENCES)


def read_max_tokens(fields: Mapping[str, Any]) -> int | None:
    """Return the request's limit for the length of its response, in the form of any API."""
    limits = (fields.get(name) for name in ("max_completion_tokens", "max_tokens", "max_output_tokens"))
    return next((limit for limit in limits if type(limit) is int and 0 < limit < 1 << 31), None)


def _has_side_effects(path: str, fields: Mapping[str, Any]) -> bool:
    if not path.endswith(marks.RESPONSES):
        return bool(fields.get("kv_transfer_params"))
    tools = fields.get("tools")
    kinds = [tool.get("type") for tool in tools if isinstance(tool, dict)] if isinstance(tools, ARRAY) else []
    return any(map(fields.get, _STATE_FIELDS)) or any(kind in marks.SERVER_TOOLS for kind in kinds)


def _count_prompts(fields: Mapping[str, Any]) -> int:
    """Count the prompts of a request: a completion's texts, token lists and embeddings, or a batch's chats."""
    of_completion = _count_items(fields.get("prompt")) + _count_items(fields.get("prompt_embeds"))
    return max(of_completion, _count_items(fields.get("messages")))


def _count_items(field: object) -> int:
    """Count the prompts in one field of the body. A list of tokens or of messages is a single prompt."""
    if not isinstance(field, ARRAY):
        return 0 if field is None else 1
    if not field:
        return 0
    return len(field) if isinstance(field[0], (str, list)) else 1


def _read_model(fields: Mapping[str, Any], body: bytes) -> str:
    if not fields and (found := _FORM_MODEL.search(body)):
        return found[1].decode(errors="replace")
    model = fields.get("model")
    return model[:MAX_MODEL_LENGTH] if isinstance(model, str) else ""


def _fits_vllm_router(path: str, fields: Mapping[str, Any]) -> bool:
    never_null = ("stream", "logprobs") if path.endswith("/chat/completions") else ("stream", "echo", "prompt")
    if any(name in fields and fields[name] is None for name in never_null):
        return False
    tools = fields.get("tools")
    return not isinstance(tools, ARRAY) or all(map(_is_complete_tool, tools))


def _is_complete_tool(tool: object) -> bool:
    function = tool.get("function") if isinstance(tool, dict) and "type" in tool else None
    return isinstance(function, dict) and "parameters" in function
