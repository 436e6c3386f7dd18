"""A client is its address, together with its API key."""

import pytest

from tests.relay.test_guard import CHAT, bearer, create_rules, entry, group  # noqa: F401
from yrnode.relay.key_ring import KeyRing
from yrnode.relay.protocol.gateways import TrustedGateways
from yrnode.relay.protocol.messages import NO_KEY

GATEWAY = "10.0.0.1"


@pytest.mark.parametrize(
    ("peer", "forwarded", "client"),
    [
        (GATEWAY, [], GATEWAY),
        (GATEWAY, ["192.0.2.7"], "192.0.2.7"),
        ("192.0.2.9", ["192.0.2.7"], "192.0.2.9"),
        ("192.0.2.9", [f"192.0.2.7, {GATEWAY}"], "192.0.2.9"),
        (GATEWAY, ["198.51.100.1, 192.0.2.7"], "192.0.2.7"),
        (GATEWAY, ["198.51.100.1", "192.0.2.7 , 10.1.2.3"], "192.0.2.7"),
        (GATEWAY, ["10.1.0.1, 10.1.0.2"], "10.1.0.1"),
        (GATEWAY, ["192.0.2.7:4711"], "192.0.2.7"),
        (GATEWAY, ["[2001:DB8:0::1]:4711"], "2001:db8::1"),
        (GATEWAY, ["2001:db8::1%<script>"], "2001:db8::1"),
        (f"::ffff:{GATEWAY}", ["::ffff:192.0.2.7"], "192.0.2.7"),
        (GATEWAY, ["<b>, 192.0.2.7"], "192.0.2.7"),
        *((GATEWAY, [f"192.0.2.7, {text}"], GATEWAY) for text in ("", "unknown", "\x1b[2J", "1", "1.2.3", "\udcff")),
        (GATEWAY, ["192.0.2.7" + ", 10.1.0.1" * 5000], "10.1.0.1"),
        ("", ["192.0.2.7"], ""),
    ],
)
def test_only_a_listed_gateway_names_the_client(peer, forwarded, client):
    assert TrustedGateways([GATEWAY, "10.1.0.0/16"]).find_client(peer, forwarded) == client
    assert TrustedGateways().find_client(peer, forwarded) == peer


@pytest.mark.parametrize(
    ("groups", "positions"),
    [
        ({"blue": group("b", "a"), "green": group("a", "c")}, {"b": 1, "a": 2, "c": 3, "wrong": None}),
        ({"blue": group("old", "kept", next_keys=("new", "kept"))}, {"new": 1, "kept": 2, "old": 3}),
        ({"blue": group(NO_KEY), "green": group("a")}, {"a": 1, NO_KEY: None}),
    ],
)
def test_keys_are_numbered_as_in_the_cluster_file(groups, positions):
    ring = KeyRing()
    ring.update(create_rules(groups))
    assert {key: ring.identify([key]).position for key in positions} == positions


def identify(groups, keys):
    ring = KeyRing()
    ring.update(create_rules(groups))
    return [ring.identify([key]) for key in keys]


def test_a_key_of_the_cluster_file_keeps_its_name_when_another_one_is_removed():
    before = [key.name for key in identify({"blue": group("a", "b", "c")}, "abc")]
    during = [key.name for key in identify({"blue": group("a", "b", "c", next_keys=("c",))}, "abc")]
    assert before == during
    assert len(set(before)) == 3
    assert [key.name for key in identify({"blue": group("c")}, "abc")] == ["", "", before[2]]


@pytest.mark.parametrize(
    ("groups", "separate"),
    [
        ({"blue": group("a")}, ""),
        ({"blue": group("a", next_keys=("b",)), "green": group("b")}, ""),
        ({"blue": group("a", "b"), "green": group("c")}, "ab"),
        ({"blue": group("a", next_keys=("a", "b"))}, "ab"),
        ({"blue": group("a", "b", next_keys=("a",))}, "ab"),
        ({"blue": group("a", next_keys=("b", "c"))}, "abc"),
    ],
)
def test_only_the_keys_of_a_list_have_a_cache_of_their_own(groups, separate):
    caches = dict(zip("abc", (key.cache_id for key in identify(groups, "abc")), strict=True))
    assert "".join(key for key, cache in caches.items() if cache) == separate
    assert len({caches[key] for key in separate}) == len(separate)


async def test_a_record_names_the_client_without_its_key(entry):  # noqa: F811
    groups = {"blue": group("sk-first", "sk-second", generation="2")}
    await entry.relay.publish(versions={"blue": {"revision": "1-a", "generation": 1}})
    for gateways, key, status in (([], "sk-first", 200), (["127.0.0.0/8"], "sk-second", 200), ([], "sk-wrong", 401)):
        await entry.publish(groups, gateways=gateways)
        assert await entry.send(CHAT, {**bearer(key), "X-Forwarded-For": "192.0.2.7"}) == status
    records = await entry.relay.wait_for_records(3)
    first, second = (key.name for key in identify(groups, ["sk-first", "sk-second"]))
    assert [each.client for each in records] == [f"127.0.0.1 (key {first})", f"192.0.2.7 (key {second})", "127.0.0.1"]
    assert [(each.key, each.key_name) for each in records] == [(1, first), (2, second), (None, "")]
    assert "sk-" not in repr(records)
