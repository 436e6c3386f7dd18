"""Check that etcd's data directory is new or belongs to this node, and that no other etcd uses it."""

from __future__ import annotations

from yrnode.process.cleanup import orphans
from yrnode.programs.base.preflight.finding import Finding, PreflightContext
from yrnode.programs.etcd import etcd_data_dir

NAME = "etcd data"


def check_etcd_data_dir(context: PreflightContext) -> list[Finding]:
    host = context.host
    owner = context.host.owner
    found = []
    for spec in context.specs:
        directory = spec.data_dir
        if directory is None:
            continue
        problem = (
            etcd_data_dir.find_other_owner(directory, host.cluster.cluster, host.node)
            or etcd_data_dir.find_unwritable_files(directory)
            or etcd_data_dir.find_shared_use(spec)
        )
        own_processes = orphans.build_mark_prefix(owner.name, spec.name)
        if not problem and not orphans.find_own_processes(own_processes, owner.state_dir):
            problem = etcd_data_dir.find_lock_holder(directory)
        if problem:
            # The problem ends with the advice.
            found.append(Finding.start_blocker(NAME, f"etcd.data_dir: {problem}"))
    return found or [Finding.ok(NAME, "belongs to this node, or does not exist yet")]
