"""When a node without certificates believes that its cluster runs without any."""

import contextlib
import socket
import ssl
import threading

import pytest

from tests.node.revisions.test_open_etcd import TWO, parse
from tests.support.certs import make_certs
from yrnode.node.revisions import open_cluster


@pytest.mark.parametrize("search", [open_cluster.has_open_etcd, lambda c: open_cluster.find_open_cluster(c, "b")])
@pytest.mark.parametrize("version", [None, ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_no_answer_without_tls_counts_while_a_member_has_it(tmp_path, monkeypatch, search, version):
    certs = make_certs(tmp_path)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=certs.ca)
    context.load_cert_chain(certs.cert("server"), certs.key("server"))
    context.verify_mode = ssl.CERT_REQUIRED

    async def has_revision(_):
        return True

    def answer_as_member():
        with contextlib.suppress(OSError), listener.accept()[0] as connection:
            if version:
                context.maximum_version = version
                context.wrap_socket(connection, server_side=True).close()
            else:
                connection.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")

    monkeypatch.setattr(open_cluster, "_read_nodes", has_revision)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=answer_as_member, daemon=True).start()
        etcd = f"etcd: {{nodes: [a], client_port: {listener.getsockname()[1]}}}\n"
        assert search(parse(TWO.replace("10.0.0.", "127.0.0.") + etcd)) is (version is None)
