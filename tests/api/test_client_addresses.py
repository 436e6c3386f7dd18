"""Other hosts get no client's address from the API port."""

import asyncio

import pytest

from tests.api.fake_node_handle import snapshot
from tests.support.waiting import scale
from yrnode.api import client_addresses
from yrnode.model.cause import Cause, Reason
from yrnode.model.event import EventType
from yrnode.model.incident import PoisonRequest
from yrnode.model.snapshot import NodeProblem
from yrnode.node.routing import relay_link
from yrnode.relay.protocol.request_record import name_client

NODE_ADDRESS = "192.0.2.1"


def list_causes(address):
    wait = {"groups": ["serve"], "waited_s": 60.0, "holder": name_client(address, "team")}
    return [
        relay_link._explain(PoisonRequest("f", "r-1", address, "serve-1"), "router"),
        relay_link._explain_wait(wait),
        Cause(Reason.OPERATOR, f"POST /status by {address}:40000 over TCP"),
        Cause(Reason.EXITED, f"{NODE_ADDRESS}:8000 exited", f'INFO:     {address}:40000 - "POST /v1/completions"'),
    ]


async def read_text(tcp, path):
    async with tcp.get(path) as response:
        assert response.status == 200
        if not path.startswith("/stream"):
            return await response.text()
        return (await asyncio.wait_for(response.content.readuntil(b"id: 4\n"), scale(30))).decode() + (
            await response.content.readline()
        ).decode()


@pytest.mark.parametrize("address", ["198.51.100.77", "2001:db8::77", "::ffff:198.51.100.77", "fe80::77%eth0"])
@pytest.mark.parametrize("path", ["/status", "/events", "/", "/stream", "/stream?lang=zh"])
async def test_only_this_host_sees_the_address_of_a_client(node, tcp, monkeypatch, address, path):
    causes = list_causes(address)
    node.state = snapshot(problems={"relay": {cause.message: NodeProblem(cause, 990.0) for cause in causes}})
    for cause in causes:
        node.events.emit("node", EventType.CHECK_FAILED, cause)
    assert (await read_text(tcp, path)).count(address) >= len(causes)
    monkeypatch.setattr(client_addresses, "is_loopback", lambda _: False)
    text = await read_text(tcp, path)
    assert address not in text
    assert [each for each in ("of client ***", "client *** (key team)", NODE_ADDRESS) if each not in text] == []
