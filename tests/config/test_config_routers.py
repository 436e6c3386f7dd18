"""`router.nodes` and `router.address`: what is rejected, what each node runs, and which changes restart a router."""

from __future__ import annotations

import pytest

from tests.node.revisions.two_revisions import RENDERER, Edits, load
from yrnode.model.errors import UsageError
from yrnode.model.layout import KEEPALIVED, ROUTER
from yrnode.model.rendered import RenderedRevision

SEVERAL: Edits = {"router.node": None, "router.nodes": ["a", "b"]}
SHARED: Edits = {**SEVERAL, "router.address": "10.0.0.100"}


@pytest.mark.parametrize(
    ("edits", "message"),
    [
        ({"router.node": None}, "exactly one of node and nodes must be set"),
        ({"router.node": ["a", "b"]}, "for several routers, set nodes"),
        ({"router.nodes": ["a"]}, "exactly one of node and nodes must be set"),
        ({**SEVERAL, "router.nodes": ["a", "x"]}, "there is no node x"),
        ({**SEVERAL, "router.nodes": ["a", "a"]}, "a is listed twice"),
        ({"router.address": "10.0.0.100"}, "set nodes instead of node"),
        ({**SHARED, "router.address": "10.0.0.3"}, "it is the address of node c"),
        ({**SHARED, "router.address": "127.0.0.9"}, "a loopback address cannot be a virtual IP"),
        ({**SHARED, "router.address": "10.0.0.100/24"}, "router.address: "),
        ({**SHARED, "services.keepalived": {"argv": "x", "nodes": ["a"]}}, "give this one another name"),
        ({"services.keepalived": {"argv": "x", "nodes": ["a"]}}, "give this one another name"),
    ],
)
def test_mistakes_are_named(edits: Edits, message: str) -> None:
    with pytest.raises(UsageError, match=message):
        load(1, edits)


def render_both(old: Edits, new: Edits) -> tuple[RenderedRevision, RenderedRevision]:
    current = load(2, new)
    return RENDERER.render_revision(load(1, old), current), RENDERER.render_revision(current, current)


@pytest.mark.parametrize(
    ("old", "new", "changed"),
    [
        ({}, SEVERAL, []),
        (SHARED, {**SHARED, "router.nodes": ["c", "a", "b"]}, []),
        (SEVERAL, SHARED, [KEEPALIVED]),
        (SHARED, {**SHARED, "router.address": "10.0.0.101"}, [KEEPALIVED]),
        (SHARED, {**SHARED, "router.args": {"policy": "random"}}, [ROUTER]),
        (SHARED, {**SHARED, "router.port": 8001}, [ROUTER, KEEPALIVED]),
    ],
)
def test_only_its_own_settings_restart_a_router(old: Edits, new: Edits, changed: list[str]) -> None:
    before, after = render_both(old, new)
    assert [name for name in (ROUTER, KEEPALIVED) if before.digests.get(name) != after.digests.get(name)] == changed


def test_a_running_keepalived_gets_the_nodes_of_the_current_revision() -> None:
    running, _ = render_both(SHARED, {**SHARED, "nodes.d": {"address": "10.0.0.4"}})
    config, rules, _ = running.list_specs(KEEPALIVED)[0].files.values()
    assert config.partition("unicast_peer {")[2].partition("}")[0].split() == ["10.0.0.2", "10.0.0.3", "10.0.0.4"]
    assert "dup to 10.0.0.4" in rules
