"""Remove yrnode from one host. The host's record is deleted last, so a run after an interruption finds the rest."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from pathlib import Path

from yrnode.config import port_filter
from yrnode.config.layout import get_node_directories
from yrnode.config.paths import INSTALLED_COMMAND
from yrnode.deploy.agent import undo
from yrnode.deploy.containers.container_state import NAMES
from yrnode.deploy.hosts.fleet import run_on_all
from yrnode.deploy.hosts.record import PACKAGE_SETUP, PODMAN_UNIT, RECORD_FILE, save_record
from yrnode.deploy.removal import stopping
from yrnode.deploy.removal.deployment import HostDeployment
from yrnode.deploy.removal.file_plan import plan_files
from yrnode.deploy.ssh.shell import UNIT
from yrnode.model.grouping import group_pairs
from yrnode.model.text import shorten_names
from yrnode.programs.router.address_files import get_table_name

_MAX_FULL_PATHS = 3


class HostRemoval:
    """Plans and carries out the removal from one host.

    `reached`: all nodes of this run. `purge`: also remove the stored data, the logs, and the users that own them.
    """

    def __init__(self, deployment: HostDeployment, reached: Collection[str], *, purge: bool) -> None:
        self.name = deployment.name
        self.deployment = deployment
        self._host = deployment.host
        self._call = deployment.host.connection.call
        self._purge = purge
        self._peers = [name for name in deployment.clusters[0].nodes if name not in reached]
        self._files = plan_files(deployment, purge=purge)
        self.steps = list(self._list_steps())
        self.kept = list(self._list_kept())

    def _list_steps(self) -> Iterator[str]:
        if stopping.is_running(self.deployment):
            yield "stop yrnode and all its components"
        yield from (f"disable {unit}" for unit in self._list_units())
        for _, name in stopping.list_containers(self.deployment):
            yield f"remove the container {name}, with all changes that were made in it"
        yield from (f"remove the nftables table {table}" for _, table in self._list_tables())
        yield from (f"restore the previous {path}" for path in self._files.restored)
        record = [RECORD_FILE] if self._purge else []
        yield from (f"remove {text}" for text in format_paths({*self._files.removed, *self._files.emptied, *record}))
        if self.deployment.package and self.deployment.record.files:
            yield "switch back to the yrnode of the installed package"
        yield from (f"remove the user {user}" for user in self._list_users())

    def _list_kept(self) -> Iterator[str]:
        if not self._purge:
            own = self.deployment.directories
            yield f"without --purge: the stored data in {own.state_dir}, etcd's data, and the logs in {own.log_dir}"
        if self.deployment.package:
            yield "the package yrnode; remove it with dpkg or rpm"
        yield from format_paths(self._files.kept)

    def list_warnings(self) -> Iterator[str]:
        if self._peers:
            effect = "if it still has ranks, a router or etcd, that can cause an outage or a loss of the quorum"
            yield f"{shorten_names(self._peers)} may keep running without it; {effect}"
        if self._purge:
            data = "the API keys with their revocations, and the usage"
            yield f"--purge deletes this host's copy of {data}; to keep them, first run: yrnode backup"
        if self._purge and self.deployment.package:
            yield "--purge also removes the data that the package's yrnode has stored"
        if self.deployment.clusters[0].etcd.external:
            yield "the cluster's keys in the external etcd stay"

    def _list_units(self) -> list[str]:
        units = set(self.deployment.record.units)
        if PODMAN_UNIT in units:
            query = ("podman", "ps", "--all", "--filter=restart-policy=always", "--format={{.Names}}")
            # The user's own containers may depend on it by now.
            if set((self._host.query("env", *query) or "").split()) - set(NAMES):
                units.remove(PODMAN_UNIT)
        return [unit for unit in sorted(units) if self._host.query("env", "systemctl", "is-enabled", unit)]

    def _list_tables(self) -> list[tuple[str, str]]:
        """List the family and the name of the node's nftables tables that exist."""
        addresses = {c.router.address for c in self.deployment.clusters if c.router and c.router.address}
        tables = [("ip", get_table_name(address)) for address in sorted(addresses)]
        tables.append(("inet", port_filter.get_table_name(self.deployment.clusters[0].cluster, self.name)))
        return [table for table in tables if self._call(undo.has_table, *table)]

    def _list_users(self) -> list[str]:
        if not self._purge or self.deployment.package:
            return []
        return [user for user in sorted(self.deployment.record.users) if self._host.query("id", user)]

    def stop(self, timeout_s: float) -> None:
        for unit in self._list_units():
            self._host.run("systemctl", "disable", unit)
        stopping.stop_node(self.deployment, timeout_s)

    def remove(self) -> list[str]:
        """Remove the node's nftables tables, files and users, and return warnings. Call this after `stop`."""
        record = self.deployment.record
        for table in self._list_tables():
            self._call(undo.delete_table, *table)
        self._remove_files()
        if UNIT in record.units:
            self._host.query("env", "systemctl", "daemon-reload")
        warnings = self._repair_package()
        for user in self._list_users():
            self._remove_user(user)
        if self._purge:
            self._call(undo.remove_paths, RECORD_FILE)
        else:
            save_record(self._host, record.model_copy(update={"files": {}, "units": record.units - {PODMAN_UNIT}}))
        return warnings

    def _remove_files(self) -> None:
        # The daemon has written and removed files since the plan was shown.
        self._files = plan_files(self.deployment, purge=self._purge)
        for path, original in self._files.restored.items():
            self._call(undo.restore_file, path, original)
        self._call(undo.remove_paths, *self._files.removed)
        self._call(undo.remove_empty_directories, *self._files.emptied)

    def _repair_package(self) -> list[str]:
        """Set up the yrnode of an installed .deb or .rpm again, and return a warning if that fails.

        An upgrade by a deployment has removed the package's own environment.
        """
        is_broken = self.deployment.package and not self._host.list_existing(INSTALLED_COMMAND)
        if is_broken and self._host.query(PACKAGE_SETUP) is None:
            return [f"the yrnode of its package cannot be set up; run {PACKAGE_SETUP} there for the reason"]
        return []

    def _remove_user(self, user: str) -> None:
        given = {*self._files.kept, *(path.parent for path in self._files.kept)}
        for cluster in self.deployment.clusters:
            given.add(get_node_directories(cluster, self.name).etcd_data_dir)
            if cluster.etcd.tls and cluster.etcd.tls.key:
                given.add(cluster.etcd.tls.key)
        self._call(undo.revoke_access, user, *given)
        self._host.run("userdel", user)
        # Whether userdel removes the user's group depends on the host's settings.
        self._host.query("groupdel", user)


def remove_from_hosts(removals: Sequence[HostRemoval], timeout_s: float, report: Callable[[str], None]) -> None:
    """Stop all nodes, and then remove yrnode from their hosts. Raises HostsFailed.

    No file is removed before all nodes have stopped, because hosts may share a directory.
    """

    def stop(removal: HostRemoval) -> None:
        removal.stop(timeout_s)
        report(f"{removal.name}: stopped")

    def remove(removal: HostRemoval) -> None:
        for warning in removal.remove():
            report(f"warning: {removal.name}: {warning}")
        report(f"{removal.name}: removed")

    run_on_all(removals, stop)
    # After a failure elsewhere, the next run needs this machine's yrnode and cluster file.
    run_on_all([removal for removal in removals if not removal.deployment.is_local], remove)
    run_on_all([removal for removal in removals if removal.deployment.is_local], remove)


def format_paths(paths: Collection[Path]) -> Iterator[str]:
    """Return one text for each parent directory. A path below another one is left out."""
    highest = sorted(path for path in paths if not any(parent in paths for parent in path.parents))
    for parent, names in group_pairs((path.parent, path.name) for path in highest).items():
        if len(names) > _MAX_FULL_PATHS:
            yield f"in {parent}: {', '.join(names)}"
        else:
            yield ", ".join(str(parent / name) for name in names)
