"""Real agents and real packets, in network namespaces with nftables."""

import contextlib
import http.server
import select
import socket
import socketserver
import ssl
import subprocess
import threading
from types import SimpleNamespace

import pytest

from tests.support import netns
from tests.support.certs import make_certs
from tests.support.firewall import REJECT, format_firewall
from tests.support.ssh_site import ADDRESS, PARTS, WITH_ETCD
from yrnode.deploy.agent import agent, packets
from yrnode.deploy.agent.packets import VRRP, VRRP_PROTOCOL
from yrnode.deploy.checks import network_check
from yrnode.deploy.checks.endpoint_check import check_endpoints
from yrnode.deploy.on_host.inspection import parse_for_host
from yrnode.deploy.ssh.connection import AgentConnection

pytestmark = pytest.mark.long

NFT = PARTS / "bin/nft"
FIRST, SECOND = netns.address(0), netns.address(1)
CLUSTER = parse_for_host(f"""
cluster: c
nodes: {{n0: {{address: {FIRST}}}, n1: {{address: {SECOND}}}}}
etcd: {{nodes: [n1], tls: /certs}}
datasystem: false
groups: {{serve: {{model: /m, ranks: {{n1: 1}}}}}}
router: {{kind: relay, nodes: [n0, n1], address: {ADDRESS}}}
""")


@pytest.fixture
def spaces():
    netns.require_namespaces()
    if not NFT.exists():
        pytest.skip("nft is missing; run make parts")
    with contextlib.closing(netns.Switch(list(CLUSTER.nodes))) as switch:
        yield switch.nodes


@pytest.fixture
def agents(spaces, monkeypatch):
    monkeypatch.setattr(network_check, "CONNECT_TIMEOUT_S", 0.5)
    with contextlib.ExitStack() as stack:
        started = {name: stack.enter_context(contextlib.closing(AgentConnection("", ""))) for name in spaces}
        for name, connection in started.items():
            with spaces[name].entered():
                connection.open()
        yield started


def load_rules(space, rules):
    subprocess.run([*space.prefix, NFT, "-f", "-"], input=rules, text=True, check=True)


def probe(agents):
    return network_check.probe_connections(
        CLUSTER, [SimpleNamespace(name=name, connection=agents[name]) for name in agents]
    )


def probe_second(agents):
    results, failures = probe(agents)
    assert not failures
    return {connection.port: result.name for connection, result in results.items() if connection.target == "n1"}


@pytest.mark.parametrize("verdict", ["drop", REJECT, "reject", "reject with tcp reset; drop"])
def test_a_closed_port_differs_from_a_free_one(spaces, agents, verdict):
    for space in spaces.values():
        load_rules(space, format_firewall("tcp dport { 6600, 8471 } accept", verdict))
    # The firewall's state from the first test must not change the second.
    for _ in range(2):
        assert probe_second(agents) == {2379: "CLOSED", 6600: "OPEN", 8471: "OPEN", VRRP: "CLOSED"}
    load_rules(spaces["n1"], format_firewall(f"ip saddr {FIRST} accept", verdict))
    assert set(probe_second(agents).values()) == {"OPEN"}


def test_a_lost_response_is_uncertain(spaces, agents):
    load_rules(spaces["n1"], "table ip t { chain c { type filter hook output priority 0; tcp sport 2379 drop; }; }")
    assert probe_second(agents)[2379] == "UNCERTAIN"


def test_an_occupied_port_gets_nothing(spaces, agents):
    with (
        spaces["n1"].entered(),
        socket.create_server((SECOND, 2379)) as etcd,
        socket.create_server(("", 6600), family=socket.AF_INET6, dualstack_ipv6=True) as rank,
        socket.socket(socket.AF_INET, socket.SOCK_RAW, VRRP_PROTOCOL) as keepalived,
    ):
        assert probe_second(agents) == {2379: "OCCUPIED", 6600: "OCCUPIED", 8471: "OPEN", VRRP: "OCCUPIED"}
        assert not any(select.select([etcd, rank, keepalived], [], [], 0))


def test_a_rank_can_start_and_serve_during_the_capture(spaces, agents):
    assert agents["n1"].call(packets.start_capture, [6600]) == [6600]
    with spaces["n1"].entered(), socket.socket() as rank:
        rank.bind((SECOND, 6600))
        rank.listen()
        with socket.create_connection((SECOND, 6600)) as client, rank.accept()[0] as served:
            # This is more than the capture could hold.
            for _ in range(2000):
                client.sendall(bytes(30_000))
                served.recv(30_000, socket.MSG_WAITALL)
            assert agents["n1"].call(packets.finish_capture) == [[str(client.getsockname()[1]), 6600]]


def test_many_connections_take_no_port_of_a_component(spaces, agents):
    spaces["n0"].run("sh", "-c", "echo 60000 60032 >/proc/sys/net/ipv4/ip_local_port_range")
    targets = [(SECOND, port) for port in range(2000, 4000)]
    attempts = agents["n0"].call(packets.send_packets, FIRST, list(range(60000, 60032)), targets, 10)
    assert attempts == [["60032", "ECONNREFUSED"]] * len(targets)


def test_the_vrrp_packet_has_no_valid_id(spaces, agents):
    with spaces["n1"].entered(), socket.socket(socket.AF_INET, socket.SOCK_RAW, VRRP_PROTOCOL) as keepalived:
        agents["n0"].call(packets.send_packets, FIRST, [], [(SECOND, VRRP)], 1)
        id_offset = 21
        assert keepalived.recv(100)[id_offset] == 0


def test_a_host_without_raw_sockets_has_no_closed_ports(agents):
    # Python 3.15 imports some modules only on their first use, and the other user may be unable to read them.
    probe(agents)
    agents["n1"].call(agent.load, "os.setuid(65534)")
    results, failures = probe(agents)
    assert failures == {"n1": "cannot use a raw socket: Operation not permitted"}
    assert {(connection.target, result.name) for connection, result in results.items()} == {("n0", "OPEN")}


@contextlib.contextmanager
def serve_status(space, status, certs=None):
    """Yield the paths of the requests."""
    paths = []

    class StatusHandler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            paths.append(self.path)
            self.send_error(status)

    with space.entered():
        server = socketserver.TCPServer((SECOND, 8000), StatusHandler)
    if certs:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(certs.cert("server"), certs.key("server"))
        server.socket = context.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    with server:
        try:
            yield paths
        finally:
            server.shutdown()


@pytest.mark.parametrize(
    ("scheme", "status", "no_proxy", "warning"),
    [
        ("http", 200, SECOND, ""),
        ("http", 401, SECOND, ""),
        ("https", 200, SECOND, ""),
        ("http", 503, SECOND, f"port 8000 of {SECOND} responds to /health with status 503"),
        ("http", 200, "localhost", f"add {SECOND} to no_proxy"),
    ],
)
def test_the_endpoint_gets_one_direct_request(spaces, monkeypatch, tmp_path, scheme, status, no_proxy, warning):
    monkeypatch.setenv(f"{scheme}_proxy", f"http://{FIRST}:3128")
    monkeypatch.setenv("no_proxy", no_proxy)
    certs = make_certs(tmp_path) if scheme == "https" else None
    with serve_status(spaces["n1"], status, certs) as paths, spaces["n0"].entered():
        warnings = check_endpoints(CLUSTER, [f"{scheme}://{SECOND}:8000/v1"])
    assert paths == ["/health"]
    assert warning in warnings[0] if warning else not warnings


def test_a_closed_endpoint_is_named_and_a_local_one_is_skipped(spaces):
    spaces["n1"].run("ip", "address", "add", ADDRESS, "dev", "eth0")
    load_rules(spaces["n1"], format_firewall())
    urls = [f"http://{ADDRESS}:8000/v1", "http://127.0.0.1:6600/v1", "http+unix://%2Frank/v1"]
    with spaces["n0"].entered():
        [warning] = check_endpoints(CLUSTER, urls)
    assert f"cannot reach port 8000 of {ADDRESS}" in warning
    assert "run on n0, n1: firewall-cmd --add-port=8000/tcp" in warning


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_deployment_behind_firewalls(site):
    hosts = [site.add_host(), site.add_host()]
    site.write_file()

    def admit(exception):
        for host in hosts:
            host.run("nft", "-f", "-", stdin=format_firewall(exception))

    admit("")
    with site.unchanged():
        refusal = site.deploy(WITH_ETCD, code=1)
    assert f"npu1 ({FIRST}) is unreachable from npu2 on 2379/tcp (etcd's client port), 6600/tcp" in refusal
    assert f"run on npu1: firewall-cmd --zone=trusted --add-source={SECOND} " in refusal
    assert f"npu2 ({SECOND}) is unreachable from npu1 on " in refusal
    assert "IP protocol 112" in refusal

    trusted = f"ip saddr {{ {FIRST}, {SECOND} }} accept"
    admit(trusted)
    output = site.deploy(WITH_ETCD)
    assert "is unreachable from" not in output
    assert f"warning: this machine cannot reach port 8000 of {ADDRESS}" in output
    assert output.endswith(f" at http://{ADDRESS}:8000/v1\n")

    admit(f"{trusted}; tcp dport 8000 accept")
    assert site.complete(output) == 4
