"""etcd, which holds the shared state of yrnode and of the datasystem."""

from __future__ import annotations

from yrnode.config.layout import list_etcd_nodes
from yrnode.host.host import Host
from yrnode.model.cause import Cause
from yrnode.model.spec import ComponentSpec
from yrnode.programs.base.program import Program, UnexpectedExit
from yrnode.programs.etcd import etcd_spec


def _build_specs(host: Host) -> list[ComponentSpec]:
    return [etcd_spec.build_spec(host)] if host.node in list_etcd_nodes(host.cluster) else []


def _explain_exit(ended: UnexpectedExit) -> Cause:
    return etcd_spec.explain_exit(
        ended.status, ended.was_ready, ended.lines, ended.spec.data_dir, ended.spec.replicas
    )


PROGRAM = Program(kind="etcd", build_specs=_build_specs, explain_exit=_explain_exit)
