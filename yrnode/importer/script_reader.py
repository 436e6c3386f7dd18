"""Sort the processes that the scripts start by their part in the cluster. All files together describe one cluster."""

import os
from collections.abc import Sequence
from dataclasses import dataclass, field

from yrnode.config.kv_pools import META_VARIABLE
from yrnode.importer import etcd_and_worker, proxy, services, vllm
from yrnode.importer.flags import reject_disguised_flags
from yrnode.importer.model import coordinator
from yrnode.importer.model.import_notes import ImportNotes
from yrnode.importer.model.partial_values import is_known
from yrnode.importer.model.started_process import StartedProcess
from yrnode.importer.shell.harmless import CHECKED, STOPPED

_NO_ENV = "etcd and the worker do not get this variable; the cluster file has no key for it"
_NOT_NEEDED = {
    "etcdctl": dict.fromkeys(("put", "get", "del", "endpoint", "version", "member"), CHECKED),
    "dscli": {"stop": STOPPED, "query": CHECKED},
    "ray": {"stop": STOPPED, "status": CHECKED, "list": CHECKED},
}
"""The reason why yrnode does not need a command, by program and subcommand."""


@dataclass
class ScriptContents:
    """The processes that the scripts start, by kind."""

    servers: list[vllm.ServeCommand] = field(default_factory=list)
    etcds: list[etcd_and_worker.EtcdCommand] = field(default_factory=list)
    workers: list[etcd_and_worker.WorkerCommand] = field(default_factory=list)
    coordinators: list[etcd_and_worker.CoordinatorCommand] = field(default_factory=list)
    proxies: list[proxy.ProxyCommand] = field(default_factory=list)
    services: list[StartedProcess] = field(default_factory=list)

    @property
    def served_ports(self) -> set[int | None]:
        return {server.port for server in self.servers} | {found.port for found in self.proxies}

    def list_processes_with_env(self) -> list[StartedProcess]:
        """List the processes that get variables from the cluster file: all but etcd and the workers."""
        proxies = [found.process for found in self.proxies]
        return [*(server.process for server in self.servers), *proxies, *self.services]


def classify_processes(processes: Sequence[StartedProcess], notes: ImportNotes) -> ScriptContents:
    """Sort the processes by their kind of component. One that becomes no component gets a note."""
    contents = ScriptContents()
    others = []
    for process in processes:
        if process.serve_arguments is not None:
            contents.servers.append(vllm.parse_serve_command(process, notes))
        elif etcd_and_worker.is_etcd_command(process.argv):
            contents.etcds.append(etcd_and_worker.parse_etcd_command(process, notes))
        elif coordinator.is_coordinator_command(process.argv):
            notes.dropped.add(process.source, process.text, coordinator.REPLACED)
            contents.coordinators.append(etcd_and_worker.parse_coordinator_command(process))
        elif etcd_and_worker.is_worker_command(process.argv):
            contents.workers.append(etcd_and_worker.parse_worker_command(process, notes))
        elif proxy.is_proxy(process.argv):
            contents.proxies.append(proxy.parse_proxy(process, notes))
        else:
            others.append(process)
    served_ports = contents.served_ports
    for process in others:
        if reason := _explain_needless(process):
            notes.dropped.add(process.source, process.text, reason)
        elif is_known(process.argv[0]) and services.is_service(process, served_ports):
            contents.services.append(process)
            if file := services.find_settings_file(process):
                notes.add_read_file(process.source, META_VARIABLE, file)
        else:
            reason = "if it is needed, run it before yrnode starts; if it keeps running, add it to services"
            notes.not_read.add(process.source, process.text, reason)
    with_env = contents.list_processes_with_env()
    without_env = [member.process for member in contents.etcds] + [worker.process for worker in contents.workers]
    for process in (*with_env, *without_env):
        if process not in contents.services:
            reject_disguised_flags(process.argv, str(process.source))
    notes.not_read += dict.fromkeys(note for process in (*with_env, *without_env) for note in process.unread_parts)
    _report_lost_variables(without_env, with_env, notes)
    return contents


def _explain_needless(process: StartedProcess) -> str:
    reasons = _NOT_NEEDED.get(os.path.basename(process.argv[0]), {})
    return next((reasons[word] for word in process.argv[1:] if word in reasons), "")


def _report_lost_variables(
    without_env: Sequence[StartedProcess], with_env: Sequence[StartedProcess], notes: ImportNotes
) -> None:
    """Add notes for the variables and sourced scripts of processes whose section has no `env`.

    A script's variables may be meant for another of its commands, unless they stand in front of this one.
    """
    shared_origins = {process.origin.file for process in with_env}
    for process in without_env:
        is_alone = process.origin.file not in shared_origins
        for name, value in process.env.items():
            is_lost = name in process.own_variables or (is_alone and name not in process.used_variables)
            # yrnode sets ETCD_UNSUPPORTED_ARCH itself where it is needed.
            if is_lost and name != "ETCD_UNSUPPORTED_ARCH":
                notes.not_read.add(process.variable_lines.get(name, process.source), f"{name}={value}", _NO_ENV)
        for path in process.sourced if is_alone else ():
            reason = "not followed; import it too if it starts a component, or add it to env_from"
            notes.not_read.add(process.source, f"source {path}", reason)
