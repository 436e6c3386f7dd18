"""The salt that a rank gives each sequence. tests/ascend/test_real_key_caches.py has the real vLLM."""

import asyncio
import inspect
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
