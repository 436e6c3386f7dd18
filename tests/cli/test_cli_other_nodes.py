"""`logs`, `collect` and `verify` reach another node through its peer API, and nothing else does."""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
import ssl
import tarfile
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import psutil
import pytest

from tests.api.fake_node_handle import FakeNodeHandle, snapshot, view
from tests.cli.command_line import follow_process, read_line, run_command, run_process
from tests.programs.checks.cached_ranks import CachedRanks
from tests.support.ports import allocate_ports
from tests.support.waiting import scale, until
from yrnode.api import command_stream, peer_listener, peer_routes
from yrnode.api.peer_listener import PeerListener
from yrnode.api.peer_routes import PeerRoutes
from yrnode.api.server import ApiServer
from yrnode.cli import peer_client, running_config
from yrnode.cli.peer_client import PeerClient, PeerError
from yrnode.cli.remote_files import fetch_files
from yrnode.cli.verify import RemoteRank, list_remote_ranks
from yrnode.config.load import load_cluster
from yrnode.model.cluster import ClusterState, KnownNames, NodeRegistration
from yrnode.model.event import EventType
from yrnode.model.lifecycle import Tier
from yrnode.model.redaction import Redactor
from yrnode.model.spec import CheckSpec
from yrnode.programs.etcd.certificate_authority import issue_certificates
from yrnode.programs.vllm.client.completion import ModelServer
from yrnode.programs.vllm.client.prompt_length import FIRST_WORDS as WORDS
from yrnode.programs.vllm.client.verification import NOT_REACHED, RankToVerify, verify_ranks
from yrnode.store.connect import load_credentials

pytestmark = [pytest.mark.timeout(300), pytest.mark.usefixtures("forked_programs")]
ADDRESSES = {"n0": "127.0.0.2", "n1": "127.0.0.3", "n2": "127.0.0.4"}
RANK = "rank/serve/1"
SECRET = "hush-of-the-group"


class PeerApis:
    """The APIs of n0 and n1, whose state is fixed. n2 is dead."""

    def __init__(self, where: Path, further_lines: str = "") -> None:
        self.where = where
        first = allocate_ports(3, list(ADDRESSES.values()))
        self.api_port, self.peer_port, etcd_port = range(first, first + 3)
        issue_certificates(where / "ca", {"all": list(ADDRESSES.values()), "foreign": ["192.0.2.1"]})
        nodes = "".join(
            f"  {name}: {{address: {address}, "
            f"api: {{listen: '{address}:{self.api_port}', peer_port: {self.peer_port}}},"
            f" state_dir: ./{name}, run_dir: ./{name}/run, log_dir: ./{name}/log}}\n"
            for name, address in ADDRESSES.items()
        )
        self.file = where / "cluster.yaml"
        self.file.write_text(
            f"cluster: lab\nnodes:\n{nodes}etcd: {{tls: ./ca/all, client_port: {etcd_port}}}\n"
            f"groups: {{serve: {{ranks: {{n0: 1, n1: 1}}, model: m, env: {{HF_TOKEN: {SECRET}}}}}}}\n{further_lines}"
        )
        self.cluster = load_cluster(self.file)
        self.on_n0 = ("--config", self.file, "--node", "n0")
        self.nodes = {name: self._create_node(name, at) for at, name in enumerate(("n0", "n1"))}
        self.log = self.nodes["n1"].logs[RANK][0]
        self.servers: dict[str, ApiServer] = {}

    def _create_node(self, name: str, at: int) -> FakeNodeHandle:
        (self.where / name / "log").mkdir(parents=True)
        node = FakeNodeHandle(self.where / name)
        node.identity = replace(node.identity, node=name)
        places = {"rank/serve/0": ("n0",), RANK: ("n1",), "worker": ("n0", "n1"), "service/x": ("n1", "n2")}
        own = view(f"rank/serve/{at}", Tier.ENGINE)
        node.state = snapshot(own, node_name=name, names=KnownNames(component_nodes=places))
        node.logs = {c: [self.where / name / f"log/{c.replace('/', '-')}.log"] for c in (own.name, "worker")}
        for (log,) in node.logs.values():
            log.write_text(f"first of {name}\nGET /health HTTP/1.1 200\nwith {SECRET}\n")
        return node

    async def start(self, name: str) -> None:
        node = self.nodes[name]
        server = self.servers[name] = ApiServer(
            node, ADDRESSES[name], self.api_port, self.where / name / "run/yrnode.sock"
        )
        await server.start()
        context = load_credentials(self.cluster).server_context()
        routes = PeerRoutes(node, lambda: self.cluster, str(self.file), Redactor([SECRET]))
        await server.serve_peers(routes.create_app(), PeerListener(name, lambda: self.cluster, context, node.events))
        await asyncio.sleep(0.01)

    def create_client(self, directory: str = "./ca/all") -> PeerClient:
        other = self.where / "other.yaml"
        other.write_text(self.file.read_text().replace("./ca/all", directory))
        return PeerClient(load_cluster(other), "test", "")


@pytest.fixture
async def stopped(tmp_path):
    lab = PeerApis(tmp_path)
    yield lab
    for server in lab.servers.values():
        await server.close()


@pytest.fixture
async def lab(stopped):
    for name in stopped.nodes:
        await stopped.start(name)
    return stopped


async def read_log(client):
    lines = await asyncio.to_thread(list, client.stream("n1", "/logs", name=RANK, lines=1))
    return [entry["line"] for entry in lines]


def list_log_readers(lab):
    found = []
    for child in psutil.Process().children():
        with contextlib.suppress(psutil.Error):
            found += [child] if child.cmdline()[-3:] == [str(lab.file), "--node", "n1"] else []
    return found


async def test_the_log_of_another_node_is_filtered_and_redacted_there(lab):
    assert await run_command("logs", RANK, *lab.on_n0) == (0, "first of n1\nwith ***\n", "")
    code, out, _ = await run_command("logs", RANK, "--probes", "-n", "2", "-o", "json", *lab.on_n0)
    lines = [{"name": RANK, "line": line} for line in ("GET /health HTTP/1.1 200", "with ***")]
    assert (code, list(map(json.loads, out.splitlines()))) == (0, lines)


async def test_a_period_means_the_same_on_a_node_in_another_zone(lab, monkeypatch):
    monkeypatch.setenv("TZ", "EST5")
    lab.log.write_text("".join(f"2025-03-01T06:{minute:02}:00Z x\n" * 30 for minute in range(5)))
    period = ("--since", "2025-03-01T14:01+08:00", "--until", "2025-03-01T14:02+08:00")
    code, out, _ = await run_command("logs", RANK, *period, *lab.on_n0)
    assert (code, out) == (0, "2025-03-01T06:01:00Z x\n" * 30 + "2025-03-01T06:02:00Z x\n" * 30)


async def test_node_selects_a_node_on_another_host(lab, monkeypatch):
    monkeypatch.setenv("YRNODE_NODE", "n0")
    monkeypatch.setattr(running_config, "find_interface", lambda _: None)
    options = ("--config", lab.file, "--node")
    assert (await run_command("logs", "worker", *options, "n1"))[:2] == (0, "first of n1\nwith ***\n")
    code, _, err = await run_command("logs", "../../cluster.yaml", *options, "n1")
    assert (code, err.startswith("node n1: no component '../../cluster.yaml'")) == (2, True)
    code, _, err = await run_command("logs", "worker", *options, "n2")
    assert (code, err.startswith(f"node n2: 127.0.0.4:{lab.peer_port} refuses")) == (1, True)


async def test_a_component_of_several_other_nodes_needs_a_choice(lab):
    expected = "service/x runs on n1, n2; choose one: yrnode logs service/x --node n1\n"
    assert await run_command("logs", "service/x", *lab.on_n0) == (2, "", expected)


@pytest.mark.new_interpreter
async def test_follow_gets_new_lines_and_ends_with_either_side(lab, monkeypatch):
    monkeypatch.setattr(command_stream, "HEARTBEAT_S", 0.1)
    async with follow_process("logs", RANK, "--follow", "-n", "1", *lab.on_n0) as process:
        assert await read_line(process) == "with ***"
        await asyncio.sleep(0.3)
        with lab.log.open("a") as log:
            log.write(f"later {SECRET}\n")
        assert await read_line(process) == "later ***"
        assert len(list_log_readers(lab)) == 1
    await until(lambda: not list_log_readers(lab))
    async with follow_process("logs", RANK, "-f", "-n", "1", *lab.on_n0) as process:
        await read_line(process)
        await lab.servers["n1"].close()
        _, err = await asyncio.wait_for(process.communicate(), scale(60))
        assert (process.returncode, err.decode().startswith("node n1: connection lost")) == (1, True)
    await until(lambda: not list_log_readers(lab))


async def test_commands_for_other_nodes_are_limited(stopped, monkeypatch):
    monkeypatch.setattr(peer_routes, "MAX_LOG_READERS", 1)
    await stopped.start("n1")
    client = stopped.create_client()
    with contextlib.closing(client.stream("n1", "/logs", name=RANK, lines=1, follow=1)) as following:
        await asyncio.to_thread(next, following)
        with pytest.raises(PeerError, match="already runs for 1 other"):
            await read_log(client)


async def test_collect_has_a_directory_for_each_node_and_names_the_dead_one(lab):
    archive = lab.where / "all.tar.gz"
    code, out, _ = await run_process("collect", "--all", archive, *lab.on_n0)
    assert (code, "n2: NOT COLLECTED: 127.0.0.4:" in out) == (1, True)
    with tarfile.open(archive) as tar:
        files = {name.partition("/")[2]: tar.extractfile(name).read().decode() for name in tar.getnames()}
    assert list(json.loads(files["manifest.json"])["gaps"]) == ["n2"]
    for at, node in enumerate(("n0", "n1")):
        assert json.loads(files[f"{node}/status.json"])["node"] == node
        assert files[f"{node}/log/rank-serve-{at}.log"].startswith(f"first of {node}\n")
    assert [name for name, text in files.items() if SECRET in text or "PRIVATE KEY" in text] == []


@pytest.mark.parametrize(("block", "hits"), [(16, WORDS), (500, 2 * WORDS)])
async def test_a_prompt_of_this_node_is_found_by_a_rank_of_another(serve, lab, block, hits):
    ranks = CachedRanks(block=block)
    url = await serve(*ranks.routes)
    params = {"url": f"{url}/b", "model": "m", "key": ""}
    canary = CheckSpec("canary", period_s=1.0, timeout_s=1.0, params=params)
    other = view(RANK, Tier.ENGINE)
    spec = replace(other.spec, checks=(canary,), uses_external_cache=True)
    lab.nodes["n1"].state = snapshot(replace(other, spec=spec))
    own = RankToVerify("rank/serve/0", "serve", ModelServer(f"{url}/a", "m", ""), True)
    gaps = {}
    dead = RemoteRank("rank/serve/2", "serve", "n2", lab.create_client(), gaps)
    report = await verify_ranks([own, *list_remote_ranks(lab.cluster, "n0", gaps), dead])
    assert [(rank.health, rank.counts.external_hits) for rank in report.ranks] == [
        ("ok", hits),
        ("ok", hits),
        (NOT_REACHED, 0),
    ]
    assert (list(gaps), report.tested_ranks, report.is_cache_tested, report.passed) == (["n2"], 2, True, False)


@pytest.mark.parametrize(
    "sent", [{"name": "../x", "text": ""}, {"name": "/x", "text": ""}, {"name": "x"}, {"name": "x", "text": 1}]
)
def test_an_invalid_file_of_another_node_is_a_gap(sent):
    client, added = Mock(stream=Mock(return_value=iter([sent]))), {}
    with pytest.raises(PeerError, match="node n1: its "):
        fetch_files(client, "n1", 1, added.__setitem__)
    assert not added


@pytest.mark.parametrize("command", [("logs", RANK), ("collect", "--all"), ("verify", "--all")])
async def test_without_certificates_there_is_one_line_and_no_archive(lab, command):
    lab.file.write_text(lab.file.read_text().replace("tls: ./ca/all, ", "") + "network: {trusted: true}\n")
    code, out, err = await run_process(*command, *lab.on_n0, cwd=lab.where)
    assert (code, out, err.count("\n"), "name them in etcd.tls" in err) == (2, "", 1, True)
    assert not list(lab.where.glob("*.tar.gz*"))


async def test_only_a_certificate_of_a_node_is_accepted(lab):
    def request(context):
        plain = socket.create_connection((ADDRESSES["n1"], lab.peer_port), 30)
        with contextlib.suppress(OSError), context.wrap_socket(plain) if context else plain as connection:
            connection.sendall(f"GET /logs?name={RANK}&lines=1 HTTP/1.0\r\n\r\n".encode())
            return connection.recv(100)
        return b""

    anonymous = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    anonymous.check_hostname = False
    anonymous.verify_mode = ssl.CERT_NONE
    for context in (None, anonymous):
        assert b"HTTP" not in await asyncio.to_thread(request, context)
    issue_certificates(lab.where / "other", {"all": list(ADDRESSES.values())})
    anonymous.load_cert_chain(lab.where / "other/all/node.crt", lab.where / "other/all/node.key")
    assert b"HTTP" not in await asyncio.to_thread(request, anonymous)
    with pytest.raises(PeerError, match="has no address of a node"):
        await read_log(lab.create_client("./ca/foreign"))
    with pytest.raises(PeerError, match="is not valid for it"):
        await read_log(lab.create_client("./other/all"))
    assert await read_log(lab.create_client()) == ["with ***"]


async def test_connections_without_a_handshake_end_each_other(lab, monkeypatch):
    monkeypatch.setattr(peer_listener, "MAX_HANDSHAKES", 2)
    monkeypatch.setattr(peer_listener, "HANDSHAKE_TIMEOUT_S", 600.0)
    silent = [await asyncio.open_connection(ADDRESSES["n1"], lab.peer_port) for _ in range(3)]
    assert await asyncio.wait_for(silent[0][0].read(), scale(60)) == b""
    assert await read_log(lab.create_client()) == ["with ***"]
    for _, writer in silent:
        writer.close()


async def test_a_port_in_use_is_a_gap_until_it_is_free(stopped, monkeypatch):
    monkeypatch.setattr(peer_listener, "PORT_RETRY_S", 0.05)
    events = stopped.nodes["n1"].events
    with socket.create_server((ADDRESSES["n1"], stopped.peer_port)), monkeypatch.context() as patch:
        patch.setattr(peer_client, "CONNECT_TIMEOUT_S", 0.2)
        await stopped.start("n1")
        with pytest.raises(PeerError, match=r"node n1: no response from .* \(timed out\)"):
            await read_log(stopped.create_client())
    await until(lambda: events.last_seq == 2)
    assert [e.type for e in events.list_events_after(0)] == [EventType.API_PORT_IN_USE, EventType.API_LISTENING]
    assert await read_log(stopped.create_client()) == ["with ***"]


async def test_the_cache_of_a_node_whose_port_is_closed_is_read_with_the_certificates(lab):
    own = lab.nodes["n0"]
    nodes = {"n1": NodeRegistration("d1", api_address=f"127.0.0.1:{allocate_ports(1)}")}
    own.state = replace(own.state, cluster=ClusterState(nodes=nodes), cluster_nodes=("n0", "n1"))
    _, out, _ = await run_command("cache", "--all", "-o", "json", *lab.on_n0)
    assert json.loads(out)["nodes"]["n1"]["node"] == "n1"
