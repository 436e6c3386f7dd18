"""What `router.relay` means for the commands of a node, and for its rollouts."""

import json

import pytest

from tests.node.revisions.two_revisions import TwoRevisions
from yrnode.model.errors import UsageError

ON = {"router.relay": True}
COMMAND = {"router.kind": "command", "router.argv": ["r"]}


def render(edits):
    two = TwoRevisions(edits)
    return two.state.revisions.rendered[two.new]


@pytest.mark.parametrize(
    ("edits", "host", "router"),
    [
        (ON, "10.0.0.1", "127.0.0.1:8000"),
        ({**ON, "router.args.host": "0.0.0.0"}, "0.0.0.0", "127.0.0.1:8001"),
        ({**COMMAND, "router.relay.router_port": 9000}, "10.0.0.1", "127.0.0.1:9000"),
    ],
)
def test_clients_keep_their_address(edits, host, router):
    specs = {spec.name: spec for spec in render(edits).specs}
    settings = json.loads(specs["relay"].argv[-1])
    assert (settings["host"], settings["port"]) == (host, 8000)
    assert settings["router_url"] == specs["router"].url == f"http://{router}"
    assert specs["router"].needs_many_files
    assert ("--disable-retries" in specs["router"].argv) == ("router.kind" not in edits)


@pytest.mark.parametrize(
    ("edits", "text"),
    [
        ({"router.relay": "please"}, "use true, false, or a mapping"),
        ({"router.relay.max_waitng": 1}, "max_waiting"),
        ({"router.relay.tls.cert": "/a.crt"}, "router.relay.tls.key"),
        ({"router.tls.cert": "/a.crt"}, "move it under router.relay"),
        ({"router.relay.guard": True}, "move it under router$"),
        ({"router.relay.max_body": "2GB"}, "larger than max_bytes"),
        ({"router.relay.router_port": 6600}, "port 6600"),
        ({**ON, **COMMAND}, "router_port"),
        ({**ON, "router.args.port": 9}, "router_port"),
    ],
)
def test_what_is_rejected(edits, text):
    with pytest.raises(UsageError, match=text):
        render(edits)


@pytest.mark.parametrize(
    ("edits", "changed"),
    [
        ({"router.relay": {"max_wait": "1200s"}}, set()),
        ({"router.args.policy": "random"}, {"router", "router process"}),
        ({"router.relay": {"max_wait": "5m"}}, {"router", "router process", "router relay"}),
    ],
)
def test_what_a_change_restarts(edits, changed):
    assert {name for name, _ in render(ON).digests.items() ^ render(ON | edits).digests.items()} == changed
