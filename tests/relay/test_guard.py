"""The guard of a real relay, in front of a mock that records what reaches it."""

import asyncio
import contextlib

import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request
from yarl import URL

from tests.support.relay import relay_before
from tests.support.waiting import scale, until
from yrnode.relay import guard
from yrnode.relay.errors import RelayError
from yrnode.relay.protocol.messages import NO_KEY, NODE_HEADER
from yrnode.relay.protocol.paths import PathKind, classify_path

CHAT = "/v1/chat/completions"
CLIENT_PATHS = (CHAT, "/v1/messages?beta=true", "/v1/responses", "/invocations", "/tokenize")
WRONG_CREDENTIALS = (
    {},
    *({"Authorization": text} for text in ("", "Bearer", "Bearer ", "old", "Basic old", "Bearer ol", "Bearer oldd")),
    *({"x-api-key": text} for text in ("", "OLD", "Bearer old", "old, old", "密钥", "x" * 4000, "node-secret")),
    {NODE_HEADER: "old"},
    {NODE_HEADER: "", "X-Forwarded-For": "10.0.0.1"},
)
ADMINISTRATION = (
    *("/add_worker?url=x", "/remove_worker", "/workers", "/workers/http%3A%2F%2Fx", "/instances/add"),
    *("/add%5Fworker", "/%61dd_worker", "/%2561dd_worker", "/ADD_WORKER", "/add_worker/", "//add_worker"),
    *("/./add_worker", "/add_worker;/v1/models", "/add_worker%00", "/add_worker%20", "/add_worker%3F/v1/models"),
    *("/instances%2Fadd", "/instances//add", "/health/../add_worker", "/add_worker?/health", "/v1/metaserver"),
    *(
        f"/v1/models/{up}{up}add_worker"
        for up in ("../", "%2e%2e/", ".%2E%2f", "..%5c", "..;/", "%252e%252e/", ".%09./")
    ),
)
CLOSED = ("/", "/metrics", "/flush_cache", "/sleep", "/v1/load_lora_adapter", "/v1/fault_tolerance/apply", "/healthx")


def bearer(key):
    return {"Authorization": f"Bearer {key}"}


def group(*keys, model="m", next_keys=(), generation="1"):
    return {
        "models": [model],
        "keys": list(keys),
        "next_keys": list(filter(None, next_keys or keys)),
        "generation": generation,
    }


def create_rules(groups=None, **changes):
    return {
        "is_guarded": True,
        "groups": groups or {"blue": group("old")},
        "has_outdated_router": False,
        "health_path": "/up",
        "further_paths": [],
        "node_secrets": ["node-secret"],
        "prefill_groups": {},
        "test_sources": [],
        "gateways": [],
        "shares_cache": False,
    } | changes


class Entry:
    """The mock is the router, and below `/GROUP` the rank of each group."""

    def __init__(self):
        self.relay = None
        self.received = []
        self.rejected_key = ""

    async def answer(self, request):
        self.received.append(request)
        is_rejected = request.headers.get("Authorization") == f"Bearer {self.rejected_key}"
        return web.json_response({"id": "mock"}, status=401 if is_rejected else 200)

    async def publish(self, groups=None, **changes):
        rules = create_rules(groups, **changes)
        await self.relay.publish(
            access=rules,
            router_kind="vllm-router",
            models={name: found["models"] for name, found in rules["groups"].items()},
            backends=[{"url": f"{self.relay.settings.router_url}/{name}", "group": name} for name in rules["groups"]],
        )

    async def send(self, path, headers=None, method="POST", **fields):
        body = {"model": "m", **fields} if method == "POST" else None
        url = URL(self.relay.url + path, encoded=True)
        async with self.relay.http.request(method, url, headers=headers, json=body) as answer:
            found = await answer.json()
            assert answer.status == 200 or found["error"]["message"]
            return answer.status

    def list_keys(self):
        return {(request.path.split("/")[1], request.headers.get("Authorization")) for request in self.received}


@pytest.fixture
async def entry():
    entry = Entry()
    async with relay_before(entry.answer, awaits_rules=True) as entry.relay:
        await entry.publish()
        yield entry


async def test_the_key_opens_every_api_in_either_header(entry):
    for path in CLIENT_PATHS:
        for headers in (
            bearer("old"),
            {"Authorization": "bearer old"},
            {"X-Api-Key": "old"},
            {"x-api-key": "old", **bearer("dummy")},
        ):
            assert await entry.send(path, headers) == 200
            assert entry.received.pop().headers.getall("Authorization") == ["Bearer old"]


async def test_a_wrong_key_reaches_nothing(entry):
    for headers in WRONG_CREDENTIALS:
        for path in (*CLIENT_PATHS, "/add_worker", "/health"):
            assert await entry.send(path, headers) == 401, (path, headers)
        assert await entry.send("/v1/models", headers, "GET") == 401
    assert entry.received == []


async def test_only_a_client_with_the_key_is_asked_for_its_body(entry):
    head = b"POST /v1/messages HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\nContent-Length: 9999\r\n"
    for key, status in ((b"\xff", b" 401 "), (b"old", b" 100 ")):
        reader, writer = await asyncio.open_connection("127.0.0.1", entry.relay.settings.port)
        with contextlib.closing(writer):
            writer.write(head + b"x-api-key: %s\r\n\r\n" % key)
            assert status in await asyncio.wait_for(reader.readline(), scale(20))


async def test_health_and_a_preflight_need_no_key_and_get_none(entry):
    assert [await entry.send(path, method="GET") for path in ("/health", "/healthcheck", "/up")] == [200] * 3
    assert await entry.send(CHAT, {"Access-Control-Request-Method": "POST"}, "OPTIONS") == 200
    assert {key for _, key in entry.list_keys()} == {None}


async def test_no_form_of_a_closed_path_passes(entry):
    for key, further, paths in (("old", [], ADMINISTRATION + CLOSED), (NO_KEY, ["/*"], ADMINISTRATION)):
        await entry.publish({"blue": group(key, generation=f"with {key}")}, further_paths=further)
        for path in paths:
            for method in ("GET", "POST", "DELETE"):
                assert await entry.send(path, bearer(key), method) == 403, (method, path)
    assert entry.received == []


async def test_a_further_path_needs_the_key(entry):
    await entry.publish(further_paths=["/metrics"])
    assert [await entry.send("/metrics", headers, "GET") for headers in ({}, bearer("old"))] == [401, 200]


@pytest.mark.parametrize("path", ["/v1/models/org%2Fname", "/v1/models//models/glm-4.5", "/v1/responses/r_1/cancel"])
def test_a_name_in_a_path_is_no_detour(path):
    assert classify_path(path) is PathKind.CLIENT


async def test_only_a_node_administers_the_router(entry):
    await entry.publish(node_secrets=[])
    assert await entry.send("/remove_worker", {NODE_HEADER: "node-secret"}) == 200
    assert NODE_HEADER not in entry.received.pop().headers
    assert await entry.send("/remove_worker", {**bearer("old"), "X-Forwarded-For": "10.0.0.1"}) == 403
    await entry.publish(node_secrets=["later"])
    assert await entry.send("/remove_worker", {NODE_HEADER: "node-secret"}) == 401
    assert await entry.send("/remove_worker", bearer("old")) == 403
    assert await entry.send("/remove_worker", {NODE_HEADER: "later"}) == 200


async def test_an_open_entry_requires_no_key_and_adds_none(entry):
    await entry.publish(is_guarded=False)
    assert [await entry.send(path) for path in ("/flush_cache", "/invocations", CHAT)] == [200] * 3
    assert {key for _, key in entry.list_keys()} == {None}


@pytest.mark.parametrize(
    "path", ["/add_worker", "/%61dd_worker", "//Workers/", "/instances/add", "/v1/../add_worker", "/add_worker;a"]
)
async def test_an_open_entry_lets_only_nodes_administer_the_router(entry, path):
    await entry.publish(is_guarded=False)
    assert [await entry.send(path), await entry.send(path, bearer("old"))] == [403, 403]
    assert entry.received == []
    assert await entry.send("/add_worker", {NODE_HEADER: "node-secret"}) == 200


async def test_a_key_opens_only_its_own_groups(entry):
    await entry.publish({"blue": group("old"), "small": group("other", model="s")})
    assert [await entry.send(path, bearer("other")) for path in CLIENT_PATHS] == [401] * len(CLIENT_PATHS)
    assert await entry.send("/invocations", bearer("other"), model=None) == 200
    assert entry.list_keys() == {("small", "Bearer other")}


async def test_a_key_does_not_open_a_replica_that_keeps_another_one(entry):
    await entry.publish({"blue": group("old"), "green": group("other")})
    for number in range(20):
        assert await entry.send("/v1/completions", bearer("old"), prompt=str(number)) == 200
    assert entry.list_keys() == {("blue", "Bearer old")}


async def test_a_running_rank_keeps_its_key_after_an_edit_of_the_script(entry):
    await entry.publish({"blue": group("new")})
    assert await entry.send(CHAT, bearer("new")) == 200
    assert entry.list_keys() == {("v1", "Bearer old")}


async def test_during_a_rollout_both_keys_reach_both_replicas(entry):
    await entry.publish({"blue": group("new", generation="2"), "green": group("old", next_keys=["new"])})
    for key in ("old", "new"):
        entry.received.clear()
        for number in range(30):
            assert await entry.send("/v1/completions", bearer(key), prompt=str(number)) == 200
        assert entry.list_keys() == {("blue", "Bearer new"), ("green", "Bearer old")}
    await entry.publish(dict.fromkeys(("blue", "green"), group("new", generation="2")))
    assert [await entry.send(CHAT, bearer(key)) for key in ("old", "new")] == [401, 200]


async def test_a_request_outlasts_the_rollout_of_its_key(entry):
    entry.rejected_key = "old"
    await entry.relay.publish(has_stages=True, access=create_rules(has_outdated_router=True))
    sent = asyncio.create_task(entry.send(CHAT, bearer("old")))
    await until(lambda: len(entry.received) > 2 or sent.done())
    await entry.publish({"blue": group("new", generation="2")})
    assert await sent == 200


async def is_admitted(entry_guard, key):
    try:
        await entry_guard.admit(make_mocked_request("POST", CHAT, bearer(key)))
    except RelayError:
        return False
    return True


@pytest.mark.parametrize(
    ("reported", "admitted"),
    [
        pytest.param(None, ["old"], id="the daemon does not know the keys"),
        pytest.param(group("new", generation=""), ["old"], id="a new daemon guesses without etcd"),
        pytest.param(group("new"), ["old", "new"], id="a new daemon has read an edited script"),
        pytest.param(group(NO_KEY), ["old"], id="the file with the key has become unreadable"),
        pytest.param(group("old", next_keys=["new"]), ["old", "new"], id="after apply"),
        pytest.param(group("new", generation="2"), ["new"], id="after the rollout"),
        pytest.param(group(NO_KEY, generation="2"), ["", "old", "new"], id="the key is removed"),
    ],
)
async def test_which_keys_are_valid(reported, admitted):
    entry_guard = guard.EntryGuard(awaits_rules=True)
    entry_guard.update(create_rules())
    entry_guard.update(reported and create_rules({"blue": reported}))
    assert [key for key in ("", "old", "new") if await is_admitted(entry_guard, key)] == admitted


async def test_a_new_relay_admits_nothing_before_its_rules(monkeypatch):
    entry_guard = guard.EntryGuard(awaits_rules=True)
    waiting = asyncio.gather(is_admitted(entry_guard, "old"), is_admitted(entry_guard, ""))
    await asyncio.sleep(0)
    monkeypatch.setattr(guard, "RULES_TIMEOUT_S", 0.01)
    assert not await is_admitted(entry_guard, "old")
    entry_guard.update(create_rules())
    assert await waiting == [True, False]
