"""`yrnode verify`: checks with real requests that router and ranks serve, and that the external cache is used."""

from __future__ import annotations

import argparse
import asyncio
import os
import time
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar

from pydantic import TypeAdapter, ValidationError

from yrnode.cli.client import DaemonClient
from yrnode.cli.configured_secrets import list_configured_secrets
from yrnode.cli.host_options import add_host_options, add_trial_option, is_trial_over_ssh, open_hosts
from yrnode.cli.peer_client import PeerClient, PeerError
from yrnode.cli.running_config import RunningConfig, find_running_config
from yrnode.cli.table import format_table, print_result
from yrnode.cli.verify_features import add_logged_errors
from yrnode.config.cluster import Cluster
from yrnode.config.layout import get_router_url, list_node_servers, list_router_groups, list_router_urls
from yrnode.config.load import read_file_to_run
from yrnode.explain.incidents.failing_features import describe_feature
from yrnode.explain.status.cache_stats import CacheCounts
from yrnode.model.errors import UsageError
from yrnode.model.layout import ROUTER
from yrnode.model.redaction import Redactor
from yrnode.model.text import sanitize_text, shorten_names
from yrnode.programs import specs as components
from yrnode.programs.base.spec_secrets import list_spec_secrets
from yrnode.programs.router.router_spec import find_prompt_hazard, list_completion_params
from yrnode.programs.vllm.client import verification
from yrnode.programs.vllm.client.cache_verification import PromptResult
from yrnode.programs.vllm.client.completion import ModelServer, create_server
from yrnode.programs.vllm.client.verification import (
    NOT_CONFIGURED,
    NOT_REACHED,
    TIMEOUT_S,
    RankReport,
    RankTester,
    VerificationReport,
)
from yrnode.programs.vllm.spec.verified_rank import describe_block_sharing, describe_rank

STEP_TIMEOUT_S = 2 * TIMEOUT_S + 10.0
"""How long another node may take for one step of a rank's test, which has up to two requests."""
T = TypeVar("T")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--all", action="store_true", help="test the ranks and routers of all nodes, not only this one"
    )
    add_trial_option(parser, "--all uses ssh, and tests one host after another")
    add_host_options(parser, "with --all --trial")


def run(args: argparse.Namespace) -> int:
    """Return 0 if the router and all ranks serve, and the external cache, if configured, had hits."""
    if is_trial_over_ssh(args):
        from yrnode.deploy.trial import verify_hosts

        with open_hosts(read_file_to_run(args.config), args) as hosts:
            report = verify_hosts(hosts)
    else:
        report = run_verification(args.config, args.node, all_nodes=args.all)
    print_result(args, report.to_dict(), format_text(report, is_trial=args.trial))
    return 0 if report.passed else 1


def run_verification(config: str | None, *nodes: str | None, all_nodes: bool = False) -> VerificationReport:
    """Test the ranks of the nodes and the router, and return the report.

    Its secrets are redacted, because it has responses of other programs.
    """
    configs = [find_running_config(argparse.Namespace(config=config, node=node)) for node in nodes]
    cluster = configs[0].cluster
    specs = [spec for running in configs for spec in running.build_specs()]
    ranks: list[RankTester] = [describe_rank(cluster, spec) for spec in specs if spec.kind == "rank"]
    gaps = dict[str, str]()
    remote = list_remote_ranks(cluster, configs[0].location.node, gaps) if all_nodes else []
    ranks += remote
    url = get_router_url(cluster)
    if not ranks and not url:
        raise UsageError("verify: this node has no ranks; run it on a node with ranks, or add --all")
    hazard = find_prompt_hazard(cluster)
    node_urls = list_router_urls(cluster).values() if all_nodes else ()
    urls = list(dict.fromkeys([url, *node_urls])) if url and not hazard else []
    routers = [server for each in urls for server in _create_router_servers(configs[0], each)]
    groups = {rank.group for rank in ranks}
    sharing = {name: describe_block_sharing(configs[0].get_target_cluster(name), name) for name in groups}
    began_at = time.monotonic()
    report = asyncio.run(verification.verify_ranks(ranks, *routers, sharing=sharing))
    peers = {rank.node: rank.client for rank in remote if rank.node not in gaps}
    daemons = [partial(DaemonClient(running.location).get_json, "/status") for running in configs]
    daemons += [partial(client.get, node, "/status") for node, client in peers.items()]
    redact = Redactor([*list_configured_secrets(configs[0].location), *list_spec_secrets(specs)])
    return VerificationReport(
        ranks=tuple(rank.redact(redact) for rank in add_logged_errors(report.ranks, daemons, began_at)),
        router=f"not tested: {hazard}" if hazard else redact(report.router),
        cluster_ranks=sum(len(list_node_servers(cluster, node)) for node in cluster.nodes),
        gaps=gaps,
    )


@dataclass(frozen=True)
class RemoteRank:
    """The `RankTester` of a rank on another node.

    That node's daemon sends the requests, because only it has the API key and can reach the Unix socket. `gaps` has
    the error of each node that was not reached. All ranks share it, and skip these nodes.
    """

    name: str
    group: str
    node: str
    client: PeerClient
    gaps: dict[str, str]

    async def check(self) -> RankReport:
        report = await self._request_step("check", RankReport)
        return report or RankReport(self.name, NOT_REACHED, "not tested", group=self.group)

    async def read_counts(self) -> CacheCounts | None:
        return await self._request_step("counts", CacheCounts)

    async def send_prompt(self, seed: int, words: int, timeout_s: float) -> PromptResult:
        query = {"seed": seed, "words": words, "timeout_ms": round(1000 * timeout_s)}
        return await self._request_step("prompt", PromptResult, **query) or PromptResult(error=NOT_REACHED)

    async def _request_step(self, step: str, kind: type[T], **query: Any) -> T | None:
        return await asyncio.to_thread(self._post, f"/verify/{step}", kind, query)

    def _post(self, path: str, kind: type[T], query: dict[str, Any]) -> T | None:
        if self.node in self.gaps:
            return None
        try:
            answer = self.client.post(self.node, path, STEP_TIMEOUT_S, name=self.name, **query)
            return None if answer is None else TypeAdapter(kind).validate_python(answer)
        except PeerError as e:
            self.gaps[self.node] = e.reason
        except ValidationError:
            self.gaps[self.node] = "its response is invalid; it may run a different version of yrnode"
        return None


def list_remote_ranks(cluster: Cluster, own_node: str, gaps: dict[str, str]) -> list[RemoteRank]:
    """Return a tester for each rank of the other nodes. Raises UsageError if there are some, but no certificates."""
    servers = [server for node in cluster.nodes if node != own_node for server in list_node_servers(cluster, node)]
    if not servers:
        return []
    client = PeerClient(cluster, "verify --all", "run yrnode verify on each node")
    return [RemoteRank(server.name, server.group, server.node, client, gaps) for server in servers]


def _create_router_servers(running: RunningConfig, url: str) -> list[ModelServer]:
    """Return a `ModelServer` for each model behind the router's URL.

    The API key may come from the environment in the revision of the group that serves the model.
    """
    cluster = running.cluster
    group = next(name for name in (*list_router_groups(cluster), ROUTER) if name in running.targets)
    own = running.get_target_cluster(group)
    cluster = cluster.model_copy(
        update={"env": own.env, "env_from": own.env_from, "nodes": cluster.nodes | own.nodes}
    )
    node = running.location.node if running.location.node in cluster.nodes else next(iter(cluster.nodes))
    by_group = list_completion_params(components.create_host(cluster, node, os.environ), url)
    return list({params["model"]: create_server(params) for params in by_group.values()}.values())


def format_text(report: VerificationReport, *, is_trial: bool = False) -> list[str]:
    keys = ("health", "completion", "local_hits", "external_hits", "external_queries")
    rows = []
    ranks: Mapping[str, Mapping[str, Any]] = report.to_dict()["ranks"]
    for name, rank in ranks.items():
        rates = ("-" if rate is None else f"{rate:.0%}" for rate in rank["hit_rates"].values())
        rows.append((name, *(rank[key] for key in keys), *rates))
    router = [f"completion through the router: {report.router}"] if report.router != NOT_CONFIGURED else []
    was_sent = rows and not any(rank.withheld for rank in report.ranks)
    method = (
        ["a long prompt was sent to one rank, then to the others; hits and queries are tokens"] if was_sent else []
    )
    titles = ("rank", *(key.replace("_", " ") for key in keys), "local", "ext", "eff")
    table = format_table(titles, rows) if rows else []
    gaps = [f"node {node} not reached: {reason}" for node, reason in sorted(report.gaps.items())]
    verdict = "passed" if report.passed else f"FAILED: {_describe_failure(report)}"
    return [*table, *router, "", *method, *gaps, *_list_notes(report), _describe_coverage(report, is_trial), verdict]


def _list_notes(report: VerificationReport) -> list[str]:
    """Return notes on what the table does not show. Ranks with the same note share a line."""
    names: dict[str, list[str]] = {}
    for rank in report.ranks:
        cache = "" if rank.external_cache in ("", "ok") else f"external cache: {rank.external_cache}"
        withheld = (
            rank.withheld and f"a long prompt was not sent, because {rank.withheld}; repeat this at a lower load"
        )
        errors = (f"{describe_feature(name)}: {error}" for name, error in rank.logged_errors.items())
        for note in filter(None, (rank.not_tested, withheld, cache, *errors)):
            names.setdefault(note, []).append(rank.name)
    return [sanitize_text(f"{shorten_names(ranks)}: {note}") for note, ranks in names.items()]


def _describe_coverage(report: VerificationReport, is_trial: bool) -> str:
    cache = "external cache tested" if report.is_cache_tested else "external cache not tested"
    is_local = len(report.ranks) < report.cluster_ranks and not report.gaps
    options = "--all --trial" if is_trial else "--all"
    more = f"; for all nodes: yrnode verify {options}" if is_local else ""
    return f"{report.tested_ranks} of {report.cluster_ranks} ranks tested; {cache}{more}"


def _describe_failure(report: VerificationReport) -> str:
    """Summarize what has failed, and whether the router works.

    An operator first needs to see whether clients are affected.
    """
    failed = [rank.name for rank in report.ranks if not rank.passed] or [f"node {node}" for node in report.gaps]
    if report.router not in ("ok", NOT_CONFIGURED):
        return ", ".join(["the router", *failed])
    missed = shorten_names([rank.name for rank in report.ranks if rank.has_missed])
    problems = [", ".join(failed) or (missed and f"the external cache had no hits for {missed}")]
    if rank := next((rank for rank in report.ranks if rank.logged_errors), None):
        problems.append(f"errors for the {' and the '.join(rank.logged_errors)}: see yrnode logs {rank.name}")
    problem = "; ".join(filter(None, problems))
    return f"{problem}; the request through the router succeeded" if report.router == "ok" else problem
