"""A real relay admits named keys, and sends the ranks their own key instead."""

import asyncio
import time

import pytest

from tests.relay.test_guard import CHAT, CLIENT_PATHS, Entry, bearer, entry, group  # noqa: F401
from tests.support.relay import relay_before
from yrnode.relay.named_keys import ReceivedKeys
from yrnode.relay.protocol.client_key import NAMED_KEY_PREFIX, hash_key
from yrnode.relay.protocol.messages import NO_KEY

A, B = (NAMED_KEY_PREFIX + letter * 48 for letter in "ab")


def create_update(keys):
    """`keys`: the models of each key."""
    by_hash = {hash_key(key): {"name": f"team-{key[-1]}", "models": models} for key, models in keys.items()}
    return {"by_hash": by_hash, "digest": f"of {len(keys)}", "sent_at": time.monotonic()}


async def send_keys(relay, keys):
    """Send the keys once, as the daemon does."""
    reports = await relay.publish(named_keys=create_update(keys))
    del relay.state["named_keys"]
    return [report["keys_digest"] for report in reports]


async def list_models(relay, key):
    async with relay.http.get(f"{relay.url}/v1/models", headers=bearer(key)) as answer:
        return [card["id"] for card in (await answer.json())["data"]]


async def test_a_named_key_works_in_either_header_until_it_is_revoked(entry):  # noqa: F811
    assert await send_keys(entry.relay, {A: [], B: []}) == ["of 2"]
    await entry.publish()
    for path in CLIENT_PATHS:
        for headers in (bearer(A), {"x-api-key": A}, {"x-api-key": A, **bearer("dummy")}):
            assert await entry.send(path, headers) == 200
            assert entry.received.pop().headers.getall("Authorization") == ["Bearer old"]
    assert await entry.send("/add_worker", bearer(A)) == 403
    await send_keys(entry.relay, {B: []})
    assert [await entry.send(CHAT, bearer(key)) for key in (A, B, "old", hash_key(B))] == [401, 200, 200, 401]
    await send_keys(entry.relay, {})
    assert [await entry.send(CHAT, headers) for headers in (bearer(B), {})] == [401, 401]


@pytest.mark.parametrize("keys", [["old"], [NO_KEY]])
@pytest.mark.parametrize("changes", [{}, {"is_guarded": False}, {"has_outdated_router": True}])
async def test_no_named_key_passes_the_relay(entry, keys, changes):  # noqa: F811
    await entry.publish({"blue": group(*keys)}, **changes)
    await send_keys(entry.relay, {A: []})
    for key in (A, B):
        for headers in (bearer(key), {"x-api-key": key}, {**bearer(key), "api-key": key, "X-Request-Id": key}):
            for path, method in ((CHAT, "POST"), ("/v1/messages", "POST"), ("/v1/models", "GET"), ("/up", "GET")):
                status = await entry.send(path, headers, method)
                assert status == 200 or key == B
    assert len(entry.received) >= 12
    assert not [request for request in entry.received if NAMED_KEY_PREFIX in str(request.headers)]


async def test_a_limited_key_uses_and_sees_only_its_models(entry):  # noqa: F811
    await entry.publish({"blue": group("old"), "green": group("other", model="n")})
    await entry.relay.publish(models={"blue": ["m", "adapter", "*"], "green": ["n"]})
    await send_keys(entry.relay, {A: ["adapter"], B: ["n"]})
    models = ("m", "adapter", "n", "unknown", "")
    assert [await entry.send(CHAT, bearer(A), model=model) for model in models] == [401, 200, 401, 401, 401]
    assert [await entry.send(CHAT, bearer(B), model=model) for model in models] == [401, 401, 200, 401, 401]
    assert [request.headers["Authorization"] for request in entry.received] == ["Bearer old", "Bearer other"]
    assert [await list_models(entry.relay, key) for key in (A, B)] == [["adapter"], ["n"]]
    await entry.publish({"blue": group("old")})
    assert await list_models(entry.relay, B) == []


async def test_a_named_key_is_recorded_also_with_the_mark_of_a_test(entry):  # noqa: F811
    await send_keys(entry.relay, {A: []})
    assert await entry.send(f"{CHAT}?probe=yrnode", bearer(A)) == 200
    assert [record.key_name for record in await entry.relay.wait_for_records(1)] == ["team-a"]


async def test_only_a_named_key_waits_until_a_new_relay_has_received_them():
    new = Entry()
    async with relay_before(new.answer, awaits_rules=True, processes=2) as new.relay:
        await new.publish()
        waiting = asyncio.ensure_future(new.send(CHAT, bearer(A)))
        assert await new.send(CHAT, bearer("old")) == 200
        assert not waiting.done()
        assert await send_keys(new.relay, {A: []}) == ["of 1", "of 1"]
        assert await waiting == 200


def test_an_overtaken_update_brings_back_no_key():
    earlier, later = create_update({A: [], B: []}), create_update({B: []})
    keys = ReceivedKeys()
    for update in (later, earlier, None):
        keys.update(update)
    assert keys.identify(A) is None
    assert keys.identify(B).name == "team-b"
