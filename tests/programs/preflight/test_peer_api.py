"""The peer API never takes a component's port, and `yrnode check` reports why other nodes cannot use it."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.certs import make_certs
from yrnode.config.load import parse_cluster_file
from yrnode.config.ports import find_peer_port
from yrnode.model.errors import UsageError
from yrnode.programs.base.preflight.peer_api import evaluate_peer_api

FILE = """
cluster: c
nodes: {a: {address: 127.0.0.2}, b: {address: 127.0.0.9}}
groups: {g: {ranks: {a: 2}, model: m, port: 7000}}
"""
TLS = "etcd: {tls: /c}\n"


def parse(text):
    return parse_cluster_file(text.encode(), "c.yaml", Path("/")).cluster


@pytest.mark.parametrize(
    ("text", "ports"),
    [
        (FILE, [None, None]),
        (FILE + TLS, [8471, 8471]),
        (FILE + TLS + "api: {peer_port: 9000}\n", [9000, 9000]),
        (FILE.replace("7000", "8471") + TLS, [None, 8471]),
        (FILE + TLS + "api: {listen: '0.0.0.0:8471'}\n", [None, None]),
    ],
)
def test_the_port_of_each_node(text, ports):
    assert [find_peer_port(parse(text), node) for node in "ab"] == ports


def test_a_port_in_the_file_must_be_free_and_the_default_gives_way():
    with pytest.raises(UsageError, match="port 7001 of a is used by group g"):
        parse(FILE + TLS + "api: {peer_port: 7001}\n")
    (found,) = evaluate_peer_api(parse(FILE.replace("7000", "8471") + TLS), "a")
    assert (found.severity.value, "api.peer_port" in found.advice) == ("warning", True)


def test_own_certificates_that_cannot_serve_are_only_a_warning(tmp_path):
    certs = make_certs(tmp_path)

    def evaluate(name, node):
        tls = f"etcd: {{tls: {{ca: {certs.ca}, cert: {certs.cert(name)}, key: {certs.key(name)}}}}}\n"
        return [finding.severity.value for finding in evaluate_peer_api(parse(FILE + tls), node)]

    assert evaluate("server", "a") == ["good"]
    assert evaluate("server", "b") == ["warning"], "it lacks the address"
    assert evaluate("client", "a") == ["warning"], "it lacks serverAuth"
