"""The salt that a rank gives each sequence. tests/ascend/test_real_key_caches.py has the real vLLM."""

import asyncio
import inspect
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from yrnode.injected.middleware import key_caches, key_gate, switch
from yrnode.injected.middleware.cache_salts import OWNER_HEADER, SALT_HEADER, derive_cache_id, derive_salt

OF_RELAY = derive_salt(derive_cache_id("named"), None)


class Application:
    """The shape of vLLM's application. A request is a function, which runs in a task of its own as a stream does."""

    def __init__(self):
        self.state = SimpleNamespace(engine_client=SimpleNamespace(engine_core=self))

    async def add_request_async(self, request):
        return request.cache_salt

    async def __call__(self, scope, receive, send):
        if scope["type"] == "http":
            scope["result"] = await asyncio.create_task(scope["work"]())

    async def run(self, work, key, headers=None):
        fields = {"authorization": f"Bearer {key}", **(headers or {})}
        scope = {"type": "http", "headers": [tuple(map(str.encode, each)) for each in fields.items()], "work": work}
        await self(scope, None, None)
        return scope["result"]

    async def find_salt(self, key, own=None, headers=None):
        return await self.run(lambda: self.add_request_async(SimpleNamespace(cache_salt=own)), key, headers)


def create_application():
    module = SimpleNamespace(FastAPI=type("FastAPI", (Application,), {}))
    key_caches._patch_application(module)
    assert inspect.iscoroutinefunction(module.FastAPI.__call__), "uvicorn would call it with the scope alone"
    return module.FastAPI()


@pytest.fixture
async def app(monkeypatch, tmp_path):
    monkeypatch.setattr(switch, "_WORKING_DIR", tmp_path)
    monkeypatch.setattr(key_gate, "has_several_keys", lambda: True)
    app = create_application()
    await app({"type": "lifespan"}, None, None)
    assert (tmp_path / switch.KEY_CACHES_FILE).exists()
    return app


async def test_each_key_of_a_list_and_each_of_its_own_salts_has_a_cache(app):
    salts = [await app.find_salt(key, own) for key in "ab" for own in (None, "x", "y", "yrnode-x")]
    assert len({None, *salts}) == 9
    assert await app.find_salt("a", "x") == derive_salt(derive_cache_id("a"), "x")


async def test_a_single_key_keeps_the_salt_of_its_request(app, monkeypatch):
    monkeypatch.setattr(key_gate, "has_several_keys", lambda: False)
    assert await app.find_salt("a", headers={SALT_HEADER: OF_RELAY}) == OF_RELAY
    assert [await app.find_salt("a", own) for own in (None, "x")] == [None, "x"]


async def test_the_salt_of_a_relay_counts_in_the_body_or_in_the_header(app):
    assert await app.find_salt("a", OF_RELAY) == OF_RELAY
    assert await app.find_salt("a", None, {SALT_HEADER: OF_RELAY}) == OF_RELAY


async def test_no_header_selects_the_cache_of_a_single_key(app):
    own = await app.find_salt("a")
    for headers in ({SALT_HEADER: ""}, {SALT_HEADER: "x"}, {OWNER_HEADER: ""}, {OWNER_HEADER: derive_cache_id("b")}):
        assert await app.find_salt("a", None, headers) == own


async def test_the_daemon_lets_a_running_rank_share_its_cache(app, tmp_path):
    (tmp_path / switch.SHARED_CACHE_FILE).touch()
    assert [await app.find_salt("a", own) for own in (None, "x")] == [None, "x"]
    (tmp_path / switch.SHARED_CACHE_FILE).unlink()
    assert await app.find_salt("a")


class Renderer:
    """The shape of vLLM's renderer. tests/ascend/media_ids.py has the real one."""

    def __init__(self, ec_transfer_config=None):
        self.config = SimpleNamespace(ec_transfer_config=ec_transfer_config)
        self._executor = ThreadPoolExecutor(1)

    def _process_tokens(self, prompt):
        return prompt["multi_modal_uuids"]["image"]

    async def _process_tokens_async(self, prompt):
        return prompt["multi_modal_uuids"]["image"]


@pytest.fixture
def create_renderer(monkeypatch):
    monkeypatch.setattr(key_caches, "_register_tokens_route", lambda: None)
    module = SimpleNamespace(BaseRenderer=type("BaseRenderer", (Renderer,), {}))
    key_caches._patch_renderer(module)
    return module.BaseRenderer


async def find_media_ids(app, renderer, key, salt=None, headers=None):
    """Return the IDs of a prompt's images, which are the same in the event loop and in a thread."""
    prompt = {"multi_modal_uuids": {"image": ["1", None, "2"]}, "cache_salt": salt}

    async def process():
        ids = await renderer._process_tokens_async(prompt)
        loop = asyncio.get_running_loop()
        assert await loop.run_in_executor(renderer._executor, renderer._process_tokens, prompt) == ids
        return ids

    return await app.run(process, key, headers)


@pytest.mark.parametrize("shares_cache", [False, True])
async def test_equal_ids_of_media_stay_apart_between_keys(app, create_renderer, tmp_path, shares_cache):
    if shares_cache:
        (tmp_path / switch.SHARED_CACHE_FILE).touch()
    renderer = create_renderer()
    clients = [("a",), ("b",), ("a", OF_RELAY), ("a", None, {OWNER_HEADER: "x", SALT_HEADER: derive_salt("x", None)})]
    found = [await find_media_ids(app, renderer, *client) for client in clients]
    assert len({each for ids in found for each in ids}) == 2 * len(clients) + 1
    assert {ids[1] for ids in found} == {None}
    assert [await find_media_ids(app, renderer, *client) for client in clients] == found


async def test_a_single_key_and_the_ranks_of_a_separate_encoder_keep_their_ids(app, create_renderer, monkeypatch):
    assert await find_media_ids(app, create_renderer("ec_consumer"), "a", OF_RELAY) == ["1", None, "2"]
    monkeypatch.setattr(key_gate, "has_several_keys", lambda: False)
    assert await find_media_ids(app, create_renderer(), "a", "own salt") == ["1", None, "2"]


async def test_a_server_that_cannot_be_hooked_starts_without_the_file(monkeypatch, tmp_path):
    monkeypatch.setattr(switch, "_WORKING_DIR", tmp_path)
    app = create_application()
    del app.state.engine_client
    await app({"type": "lifespan"}, None, None)
    assert not list(tmp_path.iterdir())


async def test_a_stored_response_belongs_to_its_key_even_with_a_shared_cache(app, tmp_path):
    class Serving:
        def __init__(self):
            self.response_store = {}

    async def store():
        serving.response_store["id"] = "text"

    async def read():
        return serving.response_store.get("id")

    (tmp_path / switch.SHARED_CACHE_FILE).touch()
    key_caches._patch_responses(SimpleNamespace(OpenAIServingResponses=Serving))
    serving = Serving()
    await app.run(store, "a")
    assert [await app.run(read, key) for key in "ab"] == ["text", None]
    assert [await app.run(read, "a", {OWNER_HEADER: derive_cache_id(key)}) for key in "ab"] == ["text", None]
