"""One host's part of `yrnode verify` and `yrnode collect` beside a deployment that yrnode has not started."""

from __future__ import annotations

import asyncio
import os
from dataclasses import dataclass
from pathlib import Path

from pydantic_core import to_json

from yrnode.collect.collector import TIMEOUT_S, Source, collect_sources, describe_collection
from yrnode.collect.redaction import create_redaction
from yrnode.collect.sources import CollectedNode, list_sources
from yrnode.config.cluster import Cluster
from yrnode.config.layout import get_node_directories, list_router_urls
from yrnode.config.paths import DEFAULT_FILE
from yrnode.deploy.on_host.environment import read_environment
from yrnode.deploy.on_host.inspection import InspectionRequest, inspect_node, parse_for_host, reject_other_host
from yrnode.model.errors import UsageError
from yrnode.model.redaction import find_secret_values
from yrnode.programs.base.preflight.finding import DriverReport
from yrnode.programs.base.spec.host import Host
from yrnode.programs.base.spec_secrets import list_spec_secrets
from yrnode.programs.known_secrets import create_redactor, list_file_secrets
from yrnode.programs.router.router_spec import find_prompt_hazard, list_completion_params
from yrnode.programs.specs import build_specs, create_host, list_present_scripts
from yrnode.programs.vllm.client.completion import create_server
from yrnode.programs.vllm.client.verification import VerificationReport, verify_ranks
from yrnode.programs.vllm.preflight import npus
from yrnode.programs.vllm.spec.verified_rank import describe_block_sharing, describe_rank


@dataclass(frozen=True)
class CollectionRequest:
    inspection: InspectionRequest
    max_log_bytes: int
    further_logs: list[Path]


def verify_node(request: InspectionRequest) -> VerificationReport:
    """Test the ranks and the router of this node."""
    cluster = parse_for_host(request.text)
    reject_other_host(cluster, request.node)
    host = _create_host(cluster, request)
    specs = build_specs(host)
    ranks = [describe_rank(cluster, spec) for spec in specs if spec.kind == "rank"]
    sharing = {rank.group: describe_block_sharing(cluster, rank.group) for rank in ranks}
    routers = {}
    if (url := list_router_urls(cluster).get(request.node)) and not find_prompt_hazard(cluster):
        routers = {params["model"]: create_server(params) for params in list_completion_params(host, url).values()}
    report = asyncio.run(verify_ranks(ranks, *routers.values(), sharing=sharing))
    redact = create_redactor(cluster, DEFAULT_FILE, specs)
    return VerificationReport(tuple(rank.redact(redact) for rank in report.ranks), redact(report.router))


def collect_node(request: CollectionRequest) -> list[dict[str, str]]:
    """Return the files of this node as `collect --stream` prints them. One has the findings of the checks."""
    name = request.inspection.node
    cluster = parse_for_host(request.inspection.text)
    reject_other_host(cluster, name)
    secrets = [
        *find_secret_values(dict(os.environ)),
        *list_file_secrets(cluster.model_dump(mode="json"), DEFAULT_FILE),
    ]
    specs = []
    findings = b""
    error = ""
    try:
        specs = build_specs(_create_host(cluster, request.inspection))
        findings = to_json(inspect_node(request.inspection).findings, indent=1)
    except UsageError as e:
        error = e.lines[0]
    own = get_node_directories(cluster, name)
    file = request.inspection.files.get(Path(DEFAULT_FILE), Path(DEFAULT_FILE))
    node = CollectedNode(
        file,
        own.state_dir,
        own.run_dir,
        own.log_dir,
        cluster,
        specs,
        further_logs=request.further_logs,
        is_trial=True,
    )
    sources = {"findings.json": lambda: findings, **list_sources(node, request.max_log_bytes)}
    if driver := request.inspection.driver:
        sources |= _list_driver_sources(driver)
    files: dict[str, bytes] = {}
    redact = create_redaction(node, sources, [*secrets, *list_spec_secrets(specs)])
    metadata = describe_collection(cluster.cluster, name, DEFAULT_FILE, error)
    # The serving processes have priority.
    os.nice(10)
    collect_sources(files.__setitem__, sources, redact, metadata, TIMEOUT_S)
    return [{"name": path, "text": data.decode()} for path, data in files.items()]


def _list_driver_sources(driver: DriverReport) -> dict[str, Source]:
    """Return the archive's files about the NPUs from the host's driver report, because this container has no NPUs."""
    texts = {"host/devices": "".join(f"/dev/davinci{number}\n" for number in driver.devices)}
    for command, result in driver.results.items():
        tool = command.split()[0]
        heading = "" if command == f"{npus.TOOL} info" else f"--- {command}\n"
        texts[f"host/{tool}"] = f"{texts.get(f'host/{tool}', '')}{heading}{result.output}{result.error}\n"
    return {name: text.encode for name, text in texts.items() if text}


def _create_host(cluster: Cluster, request: InspectionRequest) -> Host:
    """Return the `Host` from which this node's specs are built, without the `env_from` scripts that are missing.

    `yrnode check` reports such a script. The running ranks can be reached without it.
    """
    present = list_present_scripts(cluster)
    scripts = cluster.env_from if len(present) == len(cluster.env_scripts) else present
    return create_host(cluster, request.node, read_environment(None, request.is_in_image), scripts)
