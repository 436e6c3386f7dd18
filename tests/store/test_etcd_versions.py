"""What other versions of etcd answer. tests/versions/ asks a real one."""

import json

import pytest
from aiohttp import web

from tests.support.etcd import find_executable
from tests.support.exits import explain_exit
from yrnode.model.cause import Reason
from yrnode.process.exit import ProcessExit
from yrnode.programs.etcd import etcd_spec
from yrnode.store import wire
from yrnode.store.etcd_member import EtcdMemberClient


@pytest.mark.parametrize(
    ("status", "body", "responds"),
    [
        (400, {"code": 3, "message": "etcdserver: user name is empty"}, True),
        (401, {"code": 16, "message": "etcdserver: invalid auth token"}, True),
        (403, {"code": 7, "message": "etcdserver: permission denied"}, True),
        (503, {"code": 14, "message": "connection refused"}, False),
        (403, {"message": "another server"}, False),
    ],
)
async def test_a_member_that_rejects_the_request_responds(serve, status, body, responds):
    async def answer(_):
        return web.json_response(body, status=status)

    url = await serve(web.post("/v3/maintenance/status", answer))
    client = EtcdMemberClient()
    assert await client.is_responding(url) is responds
    await client.close()


@pytest.mark.parametrize("key", ["grpc_code", "code"])
def test_the_code_of_an_error_in_a_stream(key):
    assert wire.parse_error({"error": {key: 16, "message": "invalid auth token"}}) == (16, "invalid auth token")


def test_a_member_with_an_unknown_peer_address_is_no_member():
    error = "error validating peerURLs {}: PeerURLs: no match found for existing member (1a, [http://a:1])"
    line = json.dumps({"level": "fatal", "msg": "discovery failed", "error": error})
    assert explain_exit("etcd", ProcessExit(code=1), False, [line]).reason is Reason.ETCD_MEMBERSHIP


def test_etcd_contains_every_text_of_a_membership_error(etcd_binary):
    content = find_executable(etcd_binary).read_bytes()
    assert [text for text in etcd_spec._MEMBERSHIP_ERRORS.pattern.split("|") if text.encode() not in content] == []
