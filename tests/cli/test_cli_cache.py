"""`yrnode cache`: hit rates of this node and of all nodes."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from tests.api.fake_node_handle import FakeNodeHandle, snapshot, view
from tests.cli.command_line import run_command
from tests.interface.described_json import list_violations
from tests.support.etcd import free_ports
from tests.support.model_configs import GLM5
from yrnode.api.server import ApiServer
from yrnode.explain.status.cache_stats import COLD_S, CacheCounts
from yrnode.model.cache_breaker import BreakerReport, CallCounts
from yrnode.model.check_result import CheckHistory
from yrnode.model.cluster import ClusterState, NodeRegistration
from yrnode.model.facts import ComponentView
from yrnode.model.feature import Feature, FeatureEvidence
from yrnode.model.identity import DaemonIdentity
from yrnode.model.lifecycle import ComponentState, Tier
from yrnode.model.spec import CheckSpec

R0 = "rank/serve/0"
WORKER_STARTED_TICKS = int(100 * (1000 - 2 * COLD_S))


def create_rank() -> ComponentView:
    """A rank with an external cache."""
    rank = view(R0, Tier.ENGINE)
    checks = (*rank.spec.checks, CheckSpec("progress", period_s=2.0, timeout_s=5.0))
    spec = replace(rank.spec, checks=checks, uses_external_cache=True)
    return replace(rank, spec=spec, checks={**rank.checks, "progress": CheckHistory()})


class ThreeApis:
    """API servers of n0, n1 and n2. `api`: the address that each has registered."""

    def __init__(self, where: Path) -> None:
        self.where = where
        self.ports = dict(zip(("n0", "n1", "n2"), free_ports(3), strict=True))
        own = "\n".join(
            f"  {n}: {{address: 127.0.0.{i + 2}, state_dir: ./{n}, run_dir: ./{n}/run, "
            f'api: {{listen: "127.0.0.{i + 2}:{port}"}}}}'
            for i, (n, port) in enumerate(self.ports.items())
        )
        self.file = where / "cluster.yaml"
        ranks = ", ".join(f"{n}: 1" for n in self.ports)
        self.file.write_text(
            f"cluster: lab\nnodes:\n{own}\ngroups: {{serve: {{ranks: {{{ranks}}}, port: 7000, model: m}}}}\n"
        )
        self.api = {n: f"127.0.0.{i + 2}:{port}" for i, (n, port) in enumerate(self.ports.items())}

    @asynccontextmanager
    async def daemon(
        self, name: str, *counts: CacheCounts, worker: ComponentState = ComponentState.READY
    ) -> AsyncIterator[FakeNodeHandle]:
        (self.where / name).mkdir(exist_ok=True)
        node = FakeNodeHandle(self.where / name)
        node.identity = DaemonIdentity(name, "lab", "1", 0.0)
        peers = {n: NodeRegistration(n, api_address=api) for n, api in self.api.items() if api}
        node.state = snapshot(
            view("worker", Tier.CACHE, worker, started_ticks=WORKER_STARTED_TICKS),
            create_rank(),
            cluster=ClusterState(nodes=peers),
        )
        group = node.state.groups["serve"]
        node.state.groups["serve"] = group.__class__(**{**group.__dict__, "nodes": tuple(self.ports)})  # type: ignore[index]
        for i, one in enumerate(counts):
            node.metrics.cache_history.add_sample(R0, "a", one, 950.0 + 10 * i)
        host, _, port = f"127.0.0.{2 + int(name[1])}:{self.ports[name]}".rpartition(":")
        server = ApiServer(node, host, int(port), self.where / name / "run" / "yrnode.sock")
        await server.start()
        try:
            yield node
        finally:
            await server.close()

    async def cache(self, *words: str) -> tuple[int, str, str]:
        return await run_command("cache", *words, "--config", self.file, "--node", "n0")


@pytest.fixture
def lab(tmp_path: Path) -> ThreeApis:
    return ThreeApis(tmp_path)


SMALL = (CacheCounts(0, 0, 0, 0), CacheCounts(1000, 500, 500, 250))
LARGE = (CacheCounts(0, 0, 0, 0), CacheCounts(9000, 9000, 0, 0))


async def test_hit_rates_of_this_node(lab: ThreeApis) -> None:
    async with lab.daemon("n0", *SMALL):
        code, out, err = await lab.cache()
        assert (code, err) == (0, "")
        row = next(x for x in out.splitlines() if R0 in x)
        assert row.split() == ["n0", R0, "50.0%", "50.0%", "75.0%", "50.0%", "50.0%", "75.0%", "hits"]
        code, out, _ = await lab.cache("-o", "json", "--window", "2m")
        found = json.loads(out)
        assert (code, found["window_s"], found["ranks"][R0]["eff_win"]) == (0, 120.0, 0.75)


@pytest.mark.parametrize("words", [(), ("--all",)])
async def test_the_capacity_in_tokens(lab: ThreeApis, words: tuple[str, ...]) -> None:
    group = f"model: {lab.where}, kv_connector: {{ascend_store: {{}}}}"
    lab.file.write_text(lab.file.read_text().replace("model: m", group) + "datasystem: {shared_memory: 20GB}\n")
    async with lab.daemon("n0", *SMALL), lab.daemon("n1"), lab.daemon("n2"):
        code, out, _ = await lab.cache(*words)
        assert (code, "tokens" in out) == (0, False)
        assert json.loads((await lab.cache(*words, "-o", "json"))[1])["capacity"] == {}
        (lab.where / "config.json").write_text(json.dumps(GLM5))
        _, out, _ = await lab.cache(*words)
        print(out)
        assert "holds about 160,000 tokens on each node, and up to 470,000 in all" in out
        found = json.loads((await lab.cache(*words, "-o", "json"))[1])
    capacity = {"bytes_per_token": 109_824, "tokens_per_node": 156_430, "tokens": 469_290}
    assert found["capacity"] == {"serve": capacity}
    assert not list_violations(" ".join(("cache", *words)), [found])


@pytest.mark.parametrize("window", ["5s", "1h", "60", "soon"])
async def test_an_invalid_window(lab: ThreeApis, window: str) -> None:
    code, _, err = await lab.cache("--window", window)
    assert code == 2
    assert "--window" in err


async def test_an_inactive_connector_is_a_failure(lab: ThreeApis) -> None:
    async with lab.daemon("n0", CacheCounts(), CacheCounts(1000, 0, 0, 0)):
        code, out, _ = await lab.cache()
        assert code == 1
        assert "connector-inactive" in out


async def test_an_open_breaker_with_its_counts(lab: ThreeApis) -> None:
    calls = {"lookup": CallCounts(9), "load": CallCounts(1, 2, 3, 4), "save": CallCounts()}
    report = BreakerReport(calls, is_open=True, openings=2, last_error="no link")
    rank = replace(create_rank(), breaker=report, features={Feature.CACHE: FeatureEvidence(Feature.CACHE)})
    async with lab.daemon("n0", *SMALL) as node:
        node.state = replace(node.state, components={**node.state.components, R0: rank})
        code, out, _ = await lab.cache()
        rates, counts, error = (" ".join(line.split()) for line in out.splitlines() if R0 in line)
        assert (code, rates.split()[-1]) == (1, "failing")
        assert (counts, error) == (f"n0 {R0} open 2 0 of 9 2 of 6 0 of 0", f"{R0}: last error: no link")
        _, out, _ = await lab.cache("-o", "json")
        assert json.loads(out)["ranks"][R0]["breaker"]["calls"]["load"]["skipped"] == 4
        page = node.metrics.render().decode()
        assert f'yrnode_cache_calls_total{{component="{R0}",node="n0",operation="load",result="failed"}} 2' in page
        assert f'yrnode_cache_breaker_state{{component="{R0}",node="n0",state="open"}} 1' in page


async def test_all_nodes_are_summed_by_tokens(lab: ThreeApis) -> None:
    async with lab.daemon("n0", *SMALL), lab.daemon("n1", *LARGE), lab.daemon("n2"):
        code, out, _ = await lab.cache("--all", "-o", "json")
        found = json.loads(out)
        assert (code, list(found["nodes"])) == (0, ["n0", "n1", "n2"])
        assert found["all"]["eff_win"] == pytest.approx(9750 / 10000)
        assert found["nodes"]["n2"]["ranks"][R0]["use"] == "no-data"
        _, out, _ = await lab.cache("--all")
        assert "97.5%" in next(x for x in out.splitlines() if x.split()[:2] == ["-", "all"])


async def test_nodes_without_an_answer_are_named(lab: ThreeApis) -> None:
    lab.api["n1"] = ""
    async with lab.daemon("n0", *SMALL):
        code, out, _ = await lab.cache("--all", "-o", "json")
        nodes = json.loads(out)["nodes"]
        assert code == 1
        assert "not registered" in nodes["n1"]["error"]
        assert nodes["n2"]["error"] == f"{lab.api['n2']}: Connection refused"


async def test_the_answer_of_another_node_is_not_accepted(lab: ThreeApis) -> None:
    lab.api["n1"] = lab.api["n0"]
    async with lab.daemon("n0", *SMALL), lab.daemon("n2", *SMALL):
        code, out, _ = await lab.cache("--all")
        assert code == 1
        assert "n1: " in out
        assert "api.listen" in out
