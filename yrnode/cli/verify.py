"""`yrnode verify`: checks with real requests that router and ranks serve, and that the external cache is used."""

import argparse
import asyncio
import os
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from yrnode.cli.running_config import RunningConfig, find_running_config, list_configured_secrets
from yrnode.cli.table import format_table, print_result
from yrnode.config.cluster import Cluster
from yrnode.config.layout import get_router_url, list_router_groups
from yrnode.model.errors import UsageError
from yrnode.model.layout import ROUTER
from yrnode.model.redaction import Redactor
from yrnode.model.spec import ComponentSpec
from yrnode.programs import specs as components
from yrnode.programs.base.spec_secrets import list_spec_secrets
from yrnode.programs.router.router_spec import find_prompt_hazard, get_completion_params
from yrnode.programs.vllm.client import verification
from yrnode.programs.vllm.client.completion import ModelServer
from yrnode.programs.vllm.client.verification import NOT_CONFIGURED, RankToVerify, VerificationReport
from yrnode.programs.vllm.spec.decode_ranks import list_prefill_backends
from yrnode.programs.vllm.spec.rank_spec import create_model_server, create_rank_to_verify


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """No options of its own."""


def run(args: argparse.Namespace) -> int:
    """Return 0 if the router and all ranks serve, and the external cache, if configured, had hits."""
    report = run_verification(args.config, args.node)
    print_result(args, report.to_dict(), format_text(report))
    return 0 if report.passed else 1


def run_verification(config: str | None, *nodes: str | None) -> VerificationReport:
    """The report on the ranks of the nodes, with secrets redacted: it has responses of other programs."""
    configs = [find_running_config(argparse.Namespace(config=config, node=node)) for node in nodes]
    cluster = configs[0].cluster
    specs = [spec for running in configs for spec in running.build_specs()]
    ranks = [_describe_rank(cluster, spec) for spec in specs if spec.kind == "rank"]
    url = get_router_url(cluster)
    if not ranks and not url:
        raise UsageError("verify: this node has no ranks; run it on a node with ranks")
    hazard = find_prompt_hazard(cluster)
    router = _create_router_server(configs[0], url) if url and not hazard else None
    report = asyncio.run(verification.verify_ranks(ranks, router))
    redact = Redactor([*list_configured_secrets(configs[0].location), *list_spec_secrets(specs)])
    redacted = (replace(r, health=redact(r.health), completion=redact(r.completion)) for r in report.ranks)
    return replace(report, ranks=tuple(redacted), router=f"not tested: {hazard}" if hazard else redact(report.router))


def _describe_rank(cluster: Cluster, spec: ComponentSpec) -> RankToVerify:
    rank = create_rank_to_verify(spec)
    backends = list_prefill_backends(cluster, rank.group)
    return replace(rank, prefill_servers=tuple(create_model_server(cluster, backend) for backend in backends))


def _create_router_server(running: RunningConfig, url: str) -> ModelServer:
    """The API key may come from the environment in the revision of the group that answers."""
    cluster = running.cluster
    group = next(name for name in (*list_router_groups(cluster), ROUTER) if name in running.targets)
    own = running.get_target_cluster(group)
    cluster = cluster.model_copy(
        update={"env": own.env, "env_from": own.env_from, "nodes": cluster.nodes | own.nodes}
    )
    node = running.location.node if running.location.node in cluster.nodes else next(iter(cluster.nodes))
    return ModelServer(**get_completion_params(components.create_host(cluster, node, os.environ), url))


def format_text(report: VerificationReport) -> list[str]:
    keys = ("health", "completion", "local_hits", "external_hits", "external_queries")
    rows = []
    ranks: Mapping[str, Mapping[str, Any]] = report.to_dict()["ranks"]
    for name, rank in ranks.items():
        rates = ("-" if rate is None else f"{rate:.0%}" for rate in rank["hit_rates"].values())
        rows.append((name, *(rank[key] for key in keys), *rates))
    router = [f"completion through the router: {report.router}"] if report.router != NOT_CONFIGURED else []
    method = ["a long prompt was sent to one rank, then to the others; hits and queries are tokens"] if rows else []
    titles = ("rank", *(key.replace("_", " ") for key in keys), "local", "ext", "eff")
    table = format_table(titles, rows) if rows else []
    return [*table, *router, "", *method, "passed" if report.passed else f"FAILED: {_describe_failure(report)}"]


def _describe_failure(report: VerificationReport) -> str:
    """An operator first needs to see whether clients are affected."""
    failed = [rank.name for rank in report.ranks if not rank.passed]
    if report.router not in ("ok", NOT_CONFIGURED):
        return ", ".join(["the router", *failed])
    problem = ", ".join(failed) or "the external cache had no hits"
    return f"{problem}; the request through the router was answered" if report.router == "ok" else problem
