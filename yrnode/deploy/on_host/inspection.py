"""Check a host against a cluster file that is not installed yet, and read what runs there."""

from __future__ import annotations

import contextlib
import hashlib
import os
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import psutil
from pydantic import BaseModel

from yrnode.api.server import bind_port
from yrnode.compat.migration.revision_text import parse_former_text, parse_revision_text
from yrnode.config.cluster import Cluster
from yrnode.config.deploy import DSCLI, name_release_link
from yrnode.config.etcd_security import secure_cluster
from yrnode.config.layout import get_api_settings, get_node_directories
from yrnode.config.load import parse_cluster_file, parse_leniently
from yrnode.config.local_node import find_interface
from yrnode.config.paths import DEFAULT_FILE, PROGRAMS_DIR, find_file
from yrnode.config.port_filter import leave_unfiltered
from yrnode.deploy.agent.agent import find_daemon
from yrnode.deploy.on_host.environment import find_daemon_process, read_environment
from yrnode.deploy.on_host.rank_paths import find_missing_paths
from yrnode.deploy.on_host.reversals import Reversal, find_reversal
from yrnode.model.errors import UsageError
from yrnode.model.revision import RELAY_READING, Revision
from yrnode.model.spec import ComponentSpec, RequiredPort
from yrnode.node.operator.host_check import check_node, create_context
from yrnode.node.revisions.files import RevisionFiles
from yrnode.node.revisions.security import keep_generated_key
from yrnode.node.revisions.startup import describe_new_name, find_local_config, keep_reading
from yrnode.process.lock import LOCK_FILE, is_node_locked
from yrnode.programs import filter_checks
from yrnode.programs.base.preflight import ports
from yrnode.programs.base.preflight.finding import DriverReport, Finding, Severity, apply_warn_only
from yrnode.programs.base.preflight.programs import check_programs
from yrnode.programs.host_checks import list_executables
from yrnode.programs.node_facts import collect_node_facts
from yrnode.programs.vllm.preflight import model_files, npus
from yrnode.programs.vllm.preflight.facts import MODEL_FACT
from yrnode.programs.vllm.preflight.fast_recovery import COMPILED_FILES

_BASE = Path(DEFAULT_FILE).parent


@dataclass(frozen=True)
class InspectionRequest:
    """The arguments for checking one host against the cluster file `text`.

    `files` and `programs` have the temporary paths of what is not installed yet. `is_draft` is set by `yrnode init`,
    for which it does not matter what runs on the host.
    """

    text: str
    node: str
    files: dict[Path, Path]
    programs: dict[str, Path]
    is_in_image: bool
    is_quick: bool
    is_draft: bool = False
    is_trial: bool = False
    is_beside_daemon: bool = False
    """Whether the checks run in a temporary container, while the daemon may run in another one."""
    driver: DriverReport | None = None
    is_stored: bool = False
    """Whether `text` is that of a revision, which may have keys that a new file must not have."""
    is_secured: bool = False
    """Whether the cluster is secured. A new host cannot know that."""
    is_filtered: bool = True
    """The cluster's `Revision.is_filtered`, for the same reason."""


@dataclass(frozen=True)
class UsedRevision:
    """The revision that a node runs, or would start with. `reversal` has the changes that the new file undoes."""

    number: int
    text: str
    reversal: Reversal = field(default_factory=Reversal)
    reading: str = RELAY_READING
    is_secured: bool = False
    is_filtered: bool = False

    @classmethod
    def from_revision(cls, revision: Revision) -> UsedRevision:
        marked = cls(revision.number, revision.text, is_secured=revision.is_secured, is_filtered=revision.is_filtered)
        return replace(marked, reading=revision.reading)

    def parse(self) -> Cluster:
        """Return the cluster as the nodes run it. Raises UsageError."""
        revision = Revision(self.number, self.text, reading=self.reading, guards_entry=True)
        revision = replace(revision, is_secured=self.is_secured, is_filtered=self.is_filtered)
        return parse_revision_text(revision, f"revision {self.number}", _BASE).cluster


@dataclass(frozen=True)
class RankProcess:
    """A process that runs, or would run. `unset`: the variables that the cluster file removes on purpose."""

    argv: tuple[str, ...]
    env: dict[str, str]
    unset: tuple[str, ...] = ()


@dataclass(frozen=True)
class Inspection:
    """The findings of one host's checks, and what a deployment needs to know of that host.

    `facts` and `models` must be equal on all hosts; `models` describes each file of each model directory. `daemon` is
    the daemon's command line, or empty if none runs.
    """

    findings: list[Finding]
    facts: dict[str, str]
    models: dict[str, dict[str, str]]
    env: dict[str, str]
    daemon: list[str]
    working_dir: str
    """The daemon's working directory, because its command line may have relative paths."""
    revision: UsedRevision | None
    ranks: list[RankProcess] = field(default_factory=list)
    """The node's ranks as the new file would start them."""
    missing_paths: dict[str, str] = field(default_factory=dict)
    """The paths that a rank names and the container lacks, each with its flag or variable."""
    ports: list[RequiredPort] = field(default_factory=list)
    """The ports of the node's components."""
    kinds: list[str] = field(default_factory=list)
    """The kinds of the node's components."""


def parse_for_host(text: str, name: str = DEFAULT_FILE, *, is_stored: bool = False) -> Cluster:
    if is_stored:
        return parse_former_text(text, name, _BASE).cluster
    return parse_cluster_file(text.encode(), name, _BASE).cluster


def secure_for_host(cluster: Cluster) -> Cluster:
    return secure_cluster(cluster, _BASE)


def differ_beyond_deploy(revision: UsedRevision, text: str) -> bool:
    """Return whether the file changes the revision outside its `deploy` section, which the daemons do not use."""
    if text == revision.text:
        return False
    running = replace(revision, is_secured=False).parse()
    new = parse_for_host(text) if revision.is_filtered else leave_unfiltered(parse_for_host(text))
    return running.model_dump(exclude={"deploy"}) != new.model_dump(exclude={"deploy"})


def read_daemon_command(request: Path) -> list[str]:
    """Return the command line of the daemon whose `state_dir` is `request`. It is empty if none runs."""
    pid = find_daemon(str(request / LOCK_FILE))
    return psutil.Process(pid).cmdline() if pid else []


def reject_other_host(cluster: Cluster, node: str) -> None:
    address = cluster.nodes[node].address
    if find_interface(address) is None:
        raise UsageError(f"ssh connects to a host without the address {address}; correct nodes.{node}")


def inspect_node(request: InspectionRequest) -> Inspection:
    if request.is_stored:
        file = parse_former_text(request.text, DEFAULT_FILE, _BASE)
    else:
        file = parse_cluster_file(request.text.encode(), DEFAULT_FILE, _BASE)
    node = request.node
    reject_other_host(file.cluster, node)
    state_dir = get_node_directories(file.cluster, node).state_dir
    cluster = (
        file.cluster if request.is_draft else keep_generated_key(keep_reading(file, state_dir).cluster, state_dir)
    )
    cluster = secure_for_host(cluster) if request.is_secured else cluster
    cluster = cluster if request.is_filtered else leave_unfiltered(cluster)
    is_unmounted = request.is_in_image and not (cluster.restarts.compile_dir or state_dir).exists()
    daemon = find_daemon_process(state_dir, may_be_hidden=request.is_draft or request.is_beside_daemon)
    env = read_environment(daemon, request.is_in_image)
    os.environ.clear()
    os.environ.update(env)
    revision = None if request.is_draft else _read_revision(cluster, request, state_dir)
    unused_copies = _check_unused_copies(cluster, request)
    cluster = _replace_paths(use_copies(cluster, request.programs), request.files)
    is_trial = request.is_trial or request.is_beside_daemon
    context = create_context(cluster, node, request.text, is_trial=is_trial, is_draft=request.is_draft)
    context = replace(context, driver=request.driver)
    # On a running node, `apply` lets vLLM check what has changed.
    findings = check_node(context, lambda _: [], is_quick=request.is_quick or daemon is not None)
    # A daemon's host is not checked for a start, but the file may name other programs and weights than it runs.
    findings += [*check_programs(list_executables(context.host)), *model_files.check_model_access(context)]
    findings += unused_copies
    if os.geteuid() != 0:
        # `init` may run without root, which only the test of the rules needs.
        findings += (finding for finding in filter_checks.check_installation(context) if finding.missing_key)
    if request.is_beside_daemon and not request.is_trial:
        # The node's own ranks use the NPUs.
        findings = [f for f in findings if (f.name, f.severity) != (npus.NAME, Severity.EXPECTED)]
    if is_unmounted:
        # The deployment creates and mounts the directory, so the temporary container shows the wrong file system.
        findings = [finding for finding in findings if finding.name != COMPILED_FILES]
    models = {group.model for group in cluster.groups.values() if os.path.isabs(group.model)}
    return Inspection(
        findings=[*dict.fromkeys(apply_warn_only(findings, cluster)), *check_listen_address(cluster, node)],
        facts={name: value for name, value in collect_node_facts(context).items() if not name.startswith(MODEL_FACT)},
        models={model: _describe_files(Path(model)) for model in models if os.path.isdir(model)},
        env=env,
        daemon=daemon.cmdline() if daemon else [],
        working_dir=daemon.cwd() if daemon and os.path.isdir(daemon.cwd()) else "/",
        revision=revision,
        ranks=[_describe_rank(spec) for spec in context.specs if spec.kind == "rank"],
        missing_paths=find_missing_paths(context) if request.is_in_image else {},
        ports=[port for spec in context.specs for port in spec.required_ports],
        kinds=sorted({spec.kind for spec in context.specs}),
    )


def _describe_rank(spec: ComponentSpec) -> RankProcess:
    # A script of `env_from` may export bytes that JSON cannot hold.
    env = {name: os.fsencode(value).decode(errors="replace") for name, value in spec.env.items()}
    return RankProcess(spec.argv, env, spec.unset_env)


def use_copies(cluster: Cluster, copies: dict[str, Path]) -> Cluster:
    """Return the cluster with `bin` pointing at the staged programs, so that the checks find what the daemon will."""
    programs = {key: (str(copies[argv[0]]), *argv[1:]) for key, argv in cluster.bin if argv and argv[0] in copies}
    if named := copies.get(name_release_link(cluster.datasystem.version or "")):
        programs[DSCLI] = (str(named),)
    if "etcd" in copies and not (PROGRAMS_DIR / "etcd").exists():
        # A first copy only adds a choice: a member keeps its etcd if the copy does not fit its data.
        os.environ["PATH"] = os.pathsep.join([str(copies["etcd"].parent), *os.get_exec_path()])
        programs.pop("etcd", None)
    return cluster.model_copy(update={"bin": cluster.bin.model_copy(update=programs)})


def _check_unused_copies(cluster: Cluster, request: InspectionRequest) -> list[Finding]:
    """Warn of each copied program that a path under `bin` hides. `init` may have written that path."""
    found = []
    for key, argv in cluster.bin:
        if argv and "/" in argv[0] and (name := os.path.basename(argv[0])) in request.programs:
            message = f"the copy of {name} is not used, because bin.{key} is {argv[0]}"
            found.append(Finding.warning("copied programs", message, "", f"to use the copy, remove bin.{key}"))
    return found


def _read_revision(cluster: Cluster, request: InspectionRequest, state_dir: Path) -> UsedRevision | None:
    """Return the revision that this host runs or would start with, or None if it has none.

    Raises UsageError if the host is another node, or one that a deployment cannot manage.
    """
    files = RevisionFiles(state_dir)
    saved = files.load_state()
    file = saved.file or find_file()
    revisions = list(filter(None, map(files.load_text, files.list_ids())))
    current = next((revision for revision in revisions if revision.id == saved.current), None)
    name = parse_for_host(current.text, is_stored=True).cluster if current else parse_leniently(file).get("cluster")
    release = f"to use it here, stop yrnode there and remove {Path(DEFAULT_FILE).parent} and {state_dir}"
    if name is not None and str(name) != cluster.cluster:
        raise UsageError(f"it belongs to cluster {name}; {release}")
    if problem := describe_new_name(cluster, request.node, state_dir):
        raise UsageError(problem)
    if saved.node not in ("", request.node):
        raise UsageError(f"it previously ran as node {saved.node}; use that name, or {release}")
    if file != DEFAULT_FILE:
        raise UsageError(f"its yrnode uses {file}; move that to {DEFAULT_FILE}, and restart yrnode with it")
    if current is not None:
        return compare_with_history(request.text, current, revisions)
    if os.path.exists(file):
        # A daemon without a saved revision waits for etcd, or has another state_dir than the new file.
        with contextlib.suppress(UsageError):
            local = find_local_config(file, None)
            if is_node_locked(local.renderer.state_dir):
                used = UsedRevision.from_revision(local.current)
                return replace(used, number=0, is_secured=request.is_secured, is_filtered=request.is_filtered)
    return None


def compare_with_history(text: str, current: Revision, revisions: list[Revision]) -> UsedRevision:
    """Return the current revision, with the changes that the new file `text` would undo.

    `revisions` are all that the node has saved.
    """
    if text == current.text:
        return UsedRevision.from_revision(current)
    earlier = [revision for revision in revisions if revision.number < current.number]
    history = {current.number: parse_for_host(current.text, is_stored=True)}
    for revision in earlier:
        with contextlib.suppress(UsageError):
            history[revision.number] = parse_for_host(revision.text, is_stored=True)
    reversal = find_reversal(parse_for_host(text), history)
    if copied := [revision.number for revision in earlier if revision.text == text]:
        # An exact copy is also stale if the later revisions have changed only comments.
        reversal = replace(reversal, equal_revision=max(copied))
    return replace(UsedRevision.from_revision(current), reversal=reversal)


def check_listen_address(cluster: Cluster, node: str) -> list[Finding]:
    """Return a blocker if this host cannot bind the address of `api.listen`.

    No daemon would start then, so `warn_only` does not apply.
    """
    api = get_api_settings(cluster, node)
    try:
        # The real port is left alone, because a daemon may be about to bind it.
        if listener := bind_port(api.host, 0):
            listener.close()
    except UsageError as e:
        return [Finding.start_blocker(ports.NAME, e.lines[0].replace(f"{api.host}:0:", f"{api.listen}:"))]
    return []


def _describe_files(model: Path) -> dict[str, str]:
    files = {name: f"{size:,} bytes" for name, size in model_files.list_compared_files(model)}
    with contextlib.suppress(OSError):
        files["config.json"] = f"sha256 {hashlib.sha256((model / 'config.json').read_bytes()).hexdigest()[:12]}"
    return files


def _replace_paths(value: Any, paths: Mapping[Path, Path]) -> Any:
    """Return a copy of a parsed cluster file, or of a part of it, in which each path is mapped through `paths`."""
    if isinstance(value, BaseModel):
        new = {key: _replace_paths(item, paths) for key, item in value}
        return value.model_copy(update={key: item for key, item in new.items() if item != getattr(value, key)})
    if isinstance(value, dict):
        return {key: _replace_paths(item, paths) for key, item in value.items()}
    if isinstance(value, tuple):
        return tuple(_replace_paths(item, paths) for item in value)
    return paths.get(value, value) if isinstance(value, Path) else value
