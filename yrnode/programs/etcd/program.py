"""etcd, which holds the shared state of yrnode and of the datasystem."""

from __future__ import annotations

from yrnode.config.layout import list_etcd_nodes
from yrnode.model.spec import ComponentSpec
from yrnode.programs.base.process_check import PROCESS
from yrnode.programs.base.program import CheckDescription, Program
from yrnode.programs.base.spec.host import Host
from yrnode.programs.etcd import etcd_data_dir, etcd_spec, host_checks, program_choice
from yrnode.programs.etcd.etcd_rollout import ROLLOUT
from yrnode.programs.etcd.member_checks import EtcdAlarmCheck, EtcdQuorumCheck, EtcdReadCheck, EtcdWriteCheck
from yrnode.programs.etcd.membership import EtcdMembership


def _build_specs(host: Host) -> list[ComponentSpec]:
    return [etcd_spec.build_spec(host)] if host.node in list_etcd_nodes(host.cluster) else []


CHECKS = (
    PROCESS,
    CheckDescription(name="quorum", create=EtcdQuorumCheck, passes_if="with several members: etcd has a quorum"),
    CheckDescription(
        name="read",
        create=EtcdReadCheck,
        passes_if="a linearizable read succeeds. A lost quorum alone does not fail this check",
    ),
    CheckDescription(name="write", create=EtcdWriteCheck, passes_if="a test value can be written and read back"),
    CheckDescription(
        name="alarms", create=EtcdAlarmCheck, passes_if="etcd has no alarm, and its database is not nearly full"
    ),
)
PROGRAM = Program(
    kind="etcd",
    build_specs=_build_specs,
    rollout=ROLLOUT,
    explain_exit=etcd_spec.explain_exit,
    checks=CHECKS,
    list_executables=program_choice.list_executables,
    list_host_checks=host_checks.list_checks,
    describe_ignored_variables=host_checks.describe_ignored_variables,
    find_leftovers=etcd_data_dir.find_unusable_data,
    create_hooks=EtcdMembership,
)
