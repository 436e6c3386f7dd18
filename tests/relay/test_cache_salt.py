"""The salts that a relay sends for its clients' keys."""

import json

import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request

from tests.relay.test_guard import bearer, create_rules, group
from tests.support.relay import relay_before
from yrnode.injected.middleware.cache_salts import OWNER_HEADER, SALT_HEADER, derive_cache_id, derive_salt
from yrnode.relay.access import Access
from yrnode.relay.body_analysis import analyze_body
from yrnode.relay.protocol.client_key import ClientKey

GROUPS = {"listed": group("a", "b"), "single": group("old", model="other", next_keys=["new"])}
PATHS = (
    *("/v1/completions", "/v1/chat/completions", "/v1/messages", "/v1/responses"),
    *("/invocations", "/inference/v1/generate", "/v1/embeddings", "/pooling"),
)
OF_A = derive_salt(derive_cache_id("a"), None)


class Entry:
    """A relay before a mock, which responds with the salts that it has got."""

    relay = None

    async def answer(self, request):
        members = json.loads(await request.read(), object_pairs_hook=list)
        salts = {
            "body": [value for name, value in members if name == "cache_salt"],
            "header": request.headers.getall(SALT_HEADER, []),
            "owner": request.headers.getall(OWNER_HEADER, []),
        }
        return web.json_response(salts)

    async def publish(self, groups=GROUPS, **changes):
        await self.relay.publish(access=create_rules(groups, **changes))

    async def send(self, key, body=None, path=PATHS[0], headers=None, **fields):
        body = body or json.dumps({"model": "m" if key in "ab" else "other", "prompt": "Hello", **fields})
        headers = {"Content-Type": "application/json", **bearer(key), **(headers or {})}
        async with self.relay.http.post(self.relay.url + path, data=body, headers=headers) as response:
            return await response.json() if response.status == 200 else response.status


def expect(key, own=None):
    salt = derive_salt(derive_cache_id(key), own)
    return {"body": [salt], "header": [salt], "owner": [derive_cache_id(key)]}


@pytest.fixture
async def entry():
    entry = Entry()
    async with relay_before(entry.answer, awaits_rules=True) as entry.relay:
        await entry.publish()
        yield entry


async def test_each_key_of_a_list_has_its_salt_on_every_route(entry):
    assert expect("a") != expect("b") != expect("b", "x")
    for path in PATHS:
        for key in "ab":
            assert await entry.send(key, path=path) == expect(key)
            assert await entry.send(key, path=path, cache_salt="x") == expect(key, "x")
            assert await entry.send(key, path=path, cache_salt=None, vllm_xargs={"n": 1}) == expect(key)
    assert (await entry.send("a", path="/tokenize"))["body"] == []


async def test_a_single_key_keeps_its_cache_through_a_rotation(entry):
    rotated = {"blue": group("new", model="other"), "green": group("old", model="other", next_keys=["new"])}
    for groups in (GROUPS, rotated):
        await entry.publish(groups)
        for key in ("old", "new"):
            assert await entry.send(key) == {"body": [], "header": [], "owner": []}
            assert await entry.send(key, cache_salt="x") == {"body": ["x"], "header": [], "owner": []}


async def test_a_single_key_that_a_list_replaces_does_not_get_the_cache_of_the_key_that_is_sent_for_it(entry):
    await entry.publish({"blue": group("a", "b"), "green": group("old", next_keys=["a", "b"])})
    assert await entry.send("old", model="m") == expect("old")


async def test_no_client_selects_the_cache_of_another_key(entry):
    forged = {SALT_HEADER: OF_A, OWNER_HEADER: derive_cache_id("a")}
    assert await entry.send("b", headers=forged) == expect("b")
    assert await entry.send("b", headers={"Connection": f"{SALT_HEADER}, {OWNER_HEADER}"}) == expect("b")
    assert await entry.send("old", headers=forged) == {"body": [], "header": [], "owner": []}
    for text in (
        '{"cache_salt": "%s"}',
        '{"cache_salt": "x", "cache_salt": "%s"}',
        '{"cache\\u005fsalt": "%s"}',
        '{"metadata": {"cache_salt": "x"}, "\\u0063ache_salt": "%s"}',
        '\ufeff{"cache_salt"\r\n:\t"%s"}\r\n',
    ):
        for encoding in ("utf-8", "utf-16-le"):
            for path in ("/v1/completions", "/invocations"):
                body = (text % OF_A).encode(encoding)
                assert await entry.send("b", body, path) == expect("b", OF_A)
                assert (await entry.send("old", body, path))["body"] == [derive_salt("", OF_A)]
    assert [await entry.send("b", cache_salt=invalid) for invalid in ("", 0, [OF_A])] == [400] * 3


async def test_the_keys_share_their_cache_on_purpose(entry):
    await entry.publish(shares_cache=True)
    assert await entry.send("a") == {"body": [], "header": [], "owner": [derive_cache_id("a")]}
    assert (await entry.send("a", cache_salt="x"))["body"] == ["x"]


async def test_equal_prompts_of_two_keys_are_two_conversations(entry):
    for key in "aba":
        await entry.send(key)
    first, other, again = (record.conversation for record in await entry.relay.wait_for_records(3))
    assert first == again != other


async def test_a_client_cannot_name_the_blocks_that_decode_fetches_behind_a_proxy(entry):
    await entry.relay.publish(models={"listed": ["m"]}, has_stages=True, has_prefill=True)
    assert await entry.send("a", kv_transfer_params={"do_remote_prefill": True, "remote_block_ids": [[1]]}) == 400
    assert await entry.send("a", kv_transfer_params={"remote_block_ids": None}) == expect("a")


@pytest.mark.parametrize(
    "body",
    [
        '{"prompt": "\\"cache_salt\\": \\"x\\" \\u4e2d"}\n',
        '{"tools": {"cache_salt": "x"}}',
        '{"prompt": "\\"cache_salt\\"", "cache_salt" : "中", "n": 1}',
        '{"cache_salt": null}',
    ],
)
def test_an_ordinary_body_is_not_encoded_again(body):
    fields = json.loads(body)
    request = make_mocked_request("POST", "/v1/completions")
    access = Access(key=ClientKey(cache_id="team"))
    # Encoding it again would raise SlowBodyError.
    analysis = analyze_body(request, body.encode(), access, sends_tickets=False, may_be_slow=False)
    sent = body.encode()[: analysis.kept_bytes] + analysis.ending
    assert json.loads(sent) == fields | {"cache_salt": derive_salt("team", fields.get("cache_salt"))}
