"""A plug-in of the API server: each API key has its own prefix cache, stored responses and IDs of media.

The salt is set where a sequence leaves for the engine, which covers every route, and each step of a beam search.
vLLM's caches of images, audio and video ignore the salt, and take a client's `uuid` as their key. That is changed
where a prompt enters the renderer's processing, which every route passes too.
"""

from __future__ import annotations

import functools
import logging
from collections import UserDict
from collections.abc import Awaitable, Callable, Mapping
from contextvars import ContextVar, copy_context
from dataclasses import dataclass
from types import ModuleType
from typing import Any

from yrnode.injected.hooks import patch_when_imported, wrap_method
from yrnode.injected.middleware import asgi, cache_salts, key_gate, switch
from yrnode.injected.middleware.asgi import Message, Receive, Send

log = logging.getLogger("vllm.yrnode")

APPLICATION_MODULE = "fastapi.applications"
RESPONSES_MODULE = "vllm.entrypoints.openai.responses.serving"
RENDERER_MODULE = "vllm.renderers.base"
TOKENS_MODULES = ("vllm.entrypoints.serve.disagg.serving", "vllm.entrypoints.scale_out.token_in_token_out.serving")
"""The places of `/inference/v1/generate` in older and newer releases."""
_HEADERS = ("authorization", cache_salts.OWNER_HEADER, cache_salts.SALT_HEADER)
_STORES = ("response_store", "msg_store", "event_store", "background_tasks")
"""The attributes in which vLLM keeps stored responses by their ID."""


@dataclass(frozen=True)
class Caller:
    """The client of one request. The defaults are for the single key of a model."""

    owner: str = ""
    """The key to which its stored responses belong."""
    relay_salt: str = ""
    cache_id: str = ""
    """The identity of the cache of the key that this rank has got, if that is one of several."""

    def choose_salt(self, salt: str | None) -> str | None:
        """Return the salt of a sequence. `salt`: the one that vLLM has taken from the request's body."""
        if self.relay_salt:
            return self.relay_salt
        if self.cache_id and not cache_salts.is_derived(salt):
            return cache_salts.derive_salt(self.cache_id, salt)
        return salt

    def separate_media(self, ids: Mapping[str, Any], salt: str | None) -> Mapping[str, Any]:
        """Return the client's IDs of media, by modality, in a form that no other key can have.

        The salt comes first, because only that passes a router which drops headers. A shared prefix cache has none.
        """
        salt = self.choose_salt(salt)
        scope = salt if salt and cache_salts.is_derived(salt) else self.owner
        if not scope:
            return ids
        listed = {modality: [own] if isinstance(own, str) else own for modality, own in ids.items()}
        return {
            modality: [None if each is None else cache_salts.derive_media_id(scope, each) for each in own]
            for modality, own in listed.items()
        }


_SINGLE_KEY = Caller()
_CALLER: ContextVar[Caller] = ContextVar("caller", default=_SINGLE_KEY)


def identify_caller(headers: Mapping[str, str], *, has_several_keys: bool) -> Caller:
    """Identify the client by a relay's headers, or else by its key. The key gate tests whether that is valid."""
    key = headers.get("authorization", "").partition(" ")[2]
    cache_id = cache_salts.derive_cache_id(key) if has_several_keys else ""
    relay_salt = headers.get(cache_salts.SALT_HEADER, "")
    return Caller(
        owner=headers.get(cache_salts.OWNER_HEADER) or cache_id,
        relay_salt=relay_salt if cache_salts.is_derived(relay_salt) else "",
        cache_id="" if cache_id and switch.shares_cache() else cache_id,
    )


@functools.cache
def register() -> None:
    patch_when_imported(APPLICATION_MODULE, _patch_application)
    patch_when_imported(RESPONSES_MODULE, _patch_responses)
    patch_when_imported(RENDERER_MODULE, _patch_renderer)


def _patch_application(module: ModuleType) -> None:
    serve = module.FastAPI.__call__

    # uvicorn takes an application for one of ASGI 2 unless this is a coroutine function.
    async def serve_caller(app: Any, scope: Message, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            _hook_engine(app)
        else:
            headers = {name: asgi.read_header(scope, name) for name in _HEADERS}
            # It is always set, because the next request of a connection may inherit the context of this one.
            _CALLER.set(identify_caller(headers, has_several_keys=key_gate.has_several_keys()))
        await serve(app, scope, receive, send)

    module.FastAPI.__call__ = serve_caller


def _hook_engine(app: Any) -> None:
    """Salt the sequences of a server that starts, and show the daemon that this works."""
    try:
        wrap_method(app.state.engine_client.engine_core, "add_request_async", _submit_sequence)
        switch.record_key_caches()
    except Exception as e:
        log.warning("yrnode: API keys may share their prefix cache: %r", e)


def _submit_sequence(
    submit: Callable[..., Awaitable[Any]], request: Any, *args: Any, **kwargs: Any
) -> Awaitable[Any]:
    caller = _CALLER.get()
    if caller.relay_salt or caller.cache_id:
        request.cache_salt = caller.choose_salt(request.cache_salt)
    return submit(request, *args, **kwargs)


def _patch_renderer(module: ModuleType) -> None:
    def create(initialize: Callable[..., None], renderer: Any, *args: Any, **kwargs: Any) -> None:
        initialize(renderer, *args, **kwargs)
        try:
            _hook_renderer(renderer)
        except Exception as e:
            log.warning("yrnode: API keys may share the IDs of their media: %r", e)

    wrap_method(module.BaseRenderer, "__init__", create)


def _hook_renderer(renderer: Any) -> None:
    # A separate encoder stores its results under these IDs, and its proxy sends it neither a key nor a salt.
    if renderer.config.ec_transfer_config is None:
        wrap_method(renderer, "_process_tokens", _process_prompt)
        wrap_method(renderer, "_process_tokens_async", _process_prompt)
        wrap_method(renderer._executor, "submit", _submit_for_caller)
        _register_tokens_route()


def _submit_for_caller(submit: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Pass the caller to the thread, in which the routes for embeddings and scores process their prompts."""
    return submit(copy_context().run, *args, **kwargs)


def _process_prompt(process: Callable[..., Any], prompt: Mapping[str, Any], *args: Any, **kwargs: Any) -> Any:
    if ids := prompt.get("multi_modal_uuids"):
        prompt = {**prompt, "multi_modal_uuids": _CALLER.get().separate_media(ids, prompt.get(cache_salts.FIELD))}
    return process(prompt, *args, **kwargs)


@functools.cache
def _register_tokens_route() -> None:
    for name in TOKENS_MODULES:
        patch_when_imported(name, _patch_tokens_route)


def _patch_tokens_route(module: ModuleType) -> None:
    """Separate the `features` of that route: media that are already processed, with hashes that the client names."""

    def create_input(create: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        created = create(*args, **kwargs)
        created["mm_hashes"] = _CALLER.get().separate_media(created["mm_hashes"], created.get(cache_salts.FIELD))
        return created

    wrap_method(module, "mm_input", create_input)


def _patch_responses(module: ModuleType) -> None:
    def create(initialize: Callable[..., None], serving: Any, *args: Any, **kwargs: Any) -> None:
        initialize(serving, *args, **kwargs)
        for name in _STORES:
            if type(getattr(serving, name, None)) is dict:
                setattr(serving, name, _OwnEntries())

    wrap_method(module.OpenAIServingResponses, "__init__", create)


class _OwnEntries(UserDict[str, Any]):
    """A dictionary in which each request sees only the entries of its client's key."""

    def __init__(self) -> None:
        self._by_owner: dict[str, dict[str, Any]] = {}

    @property
    def data(self) -> dict[str, Any]:  # type: ignore[override]
        return self._by_owner.setdefault(_CALLER.get().owner, {})
