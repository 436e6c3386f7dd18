"""Every router but a command has the relay, also in a text that yrnode 0.6.0 has stored."""

from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.cluster_file import REMOVED, ClusterFile
from yrnode.config.load import parse_cluster_file
from yrnode.config.router import RELAY_IS_REQUIRED
from yrnode.model.errors import UsageError
from yrnode.model.revision import FIRST_READING, RELAY_READING, Revision
from yrnode.node.revisions.files import RevisionFiles
from yrnode.node.revisions.rendering import Renderer
from yrnode.node.revisions.startup import keep_reading

BASE = ClusterFile(
    {
        "cluster": "c",
        "nodes": {"a": {"address": "10.0.0.1"}},
        "groups": {
            name: {"ranks": {"a": 1}, "devices": {"a": [at]}, "port": 8001 + at, "model": "m"}
            for at, name in enumerate("pd")
        },
        "router": {"node": "a", "groups": ["p", "d"]},
    }
)
STAGES = {"router.groups": REMOVED, "router.prefill": "p", "router.decode": "d"}
PROXY = {"router.script": "/proxy.py"}
VLLM_ROUTER = {"router.kind": "vllm-router"}
LAYERWISE = {**STAGES, **PROXY, "router.kind": "layerwise-proxy"}
COMMAND = {"router.kind": "command", "router.argv": ["route"]}
OFF = {"router.relay": False}
NAMED_RELAY = {"nodes.relay": {"address": "10.0.0.2"}}
RENDERER = Renderer("/cluster.yaml", "a", Path("/state"), {})
each_known_router = pytest.mark.parametrize("router", [PROXY, VLLM_ROUTER, LAYERWISE])


def parse(changes):
    return parse_cluster_file(str(BASE.changed(changes)).encode(), "file", Path("/"))


def apply(changes, *known):
    new = Revision(len(known) + 1, str(BASE.changed(changes)))
    return RENDERER.interpret_text(new, known, "file")


def store_as_earlier(changes):
    return Revision(1, str(BASE.changed(changes)), reading=FIRST_READING, guards_entry=True)


def get_router(revision):
    return RENDERER.parse_text(revision, "file").router


@pytest.mark.parametrize(
    ("changes", "kind", "has_relay"),
    [
        ({}, "relay", True),
        ({"router.relay": {"max_wait": "1m"}}, "relay", True),
        (PROXY, "ascend-proxy", True),
        (VLLM_ROUTER, "vllm-router", True),
        (LAYERWISE, "layerwise-proxy", True),
        (COMMAND, "command", False),
        (COMMAND | OFF, "command", False),
    ],
)
def test_the_kind_and_the_relay_of_a_new_file(changes, kind, has_relay):
    router = get_router(apply(changes))
    assert (router.kind, router.relay is not None) == (kind, has_relay)


@pytest.mark.parametrize("key", [{"router.args.workers": 1}, {"router.env.A": "1"}, {"router.health": "/h"}])
def test_another_key_of_the_sample_proxy_needs_its_script(key):
    with pytest.raises(UsageError, match="ascend-proxy needs script"):
        apply(key)


@pytest.mark.parametrize("router", [{}, PROXY, VLLM_ROUTER, LAYERWISE])
@pytest.mark.parametrize("off", [False, "off"])
def test_the_relay_of_a_new_file_cannot_be_off(router, off):
    changes = {**router, "router.relay": off}
    for read in (apply, parse):
        with pytest.raises(UsageError, match=rf"^file:\d+: router.relay: {RELAY_IS_REQUIRED}$"):
            read(changes)


@pytest.mark.parametrize(
    ("changes", "port"),
    [
        (PROXY, 8000),
        (LAYERWISE, 8003),
        ({**LAYERWISE, "groups.p.port": 9000}, 8001),
        ({**VLLM_ROUTER, "router.args.host": "0.0.0.0", "api.listen": "127.0.0.1:8003"}, 8004),
        ({**VLLM_ROUTER, "router.args.port": 8000}, 8000),
        ({**LAYERWISE, "router.relay.router_port": 7000}, 7000),
    ],
)
def test_the_program_behind_the_relay_gets_a_free_port(changes, port):
    assert get_router(apply(changes)).own_port == port


def test_a_written_port_is_not_moved():
    with pytest.raises(UsageError, match="port 8001 of a is used by group p"):
        apply({**LAYERWISE, "router.relay.router_port": 8001})


@pytest.mark.parametrize("changes", [{}, PROXY, VLLM_ROUTER, LAYERWISE, VLLM_ROUTER | STAGES])
def test_the_relay_of_a_new_file_guards_the_entry(changes):
    assert not get_router(apply(changes)).is_open


@each_known_router
@pytest.mark.parametrize("more", [{}, OFF, {"router.relay": "off"}, NAMED_RELAY])
def test_a_stored_router_without_a_relay_gets_one_with_an_open_entry(router, more):
    stored = store_as_earlier(router | more)
    again = apply(router | more, stored)
    assert again.reading == stored.reading
    for found in map(get_router, (stored, again)):
        assert (found.relay is not None, found.is_left_open) == (True, True)


@each_known_router
def test_the_commands_read_the_unchanged_file_alike(router, tmp_path):
    RevisionFiles(tmp_path).save_text(store_as_earlier(router))
    assert keep_reading(parse(router), tmp_path).cluster.router.is_left_open


@each_known_router
@pytest.mark.parametrize("more", [{}, OFF])
@pytest.mark.parametrize("guards_entry", [False, True])
def test_a_relay_that_was_added_without_an_edit_keeps_its_entry(router, more, guards_entry):
    stored = replace(store_as_earlier(router | more), reading=RELAY_READING, guards_entry=guards_entry)
    assert get_router(stored).is_open is not guards_entry


@each_known_router
def test_an_edit_brings_the_guard_for_good(router):
    stored = store_as_earlier(router)
    changes = {**router, "env.A": "1"}
    edited = apply(changes, stored)
    assert not get_router(edited).is_open
    assert apply(changes, stored, edited).reading == edited.reading == RELAY_READING


@pytest.mark.parametrize(("more", "problem"), [(OFF, "cannot be off"), (NAMED_RELAY, "has the name relay")])
def test_an_edit_is_checked_as_a_new_file(more, problem):
    with pytest.raises(UsageError, match=problem):
        apply({**PROXY, **more, "env.A": "1"}, store_as_earlier(PROXY | more))


def test_a_text_that_names_its_relay_keeps_the_id_that_earlier_nodes_compute():
    assert apply({**PROXY, "router.relay": True}).reading == FIRST_READING
