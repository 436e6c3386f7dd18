"""etcd's checks of the host. The slow ones are imported when they run."""

from __future__ import annotations

from collections.abc import Collection

from yrnode.model.spec import ComponentSpec
from yrnode.programs.base.preflight.finding import Checks, Stage
from yrnode.programs.base.spec.host import Host
from yrnode.programs.etcd import preflight_access, preflight_certificates, preflight_data_dir, preflight_version


def list_checks(stage: Stage) -> Checks:
    match stage:
        case Stage.START:
            return {preflight_data_dir.NAME: preflight_data_dir.check_etcd_data_dir}
        case Stage.QUICK:
            return {
                preflight_access.NAME: preflight_access.check_etcd_access,
                preflight_certificates.NAME: preflight_certificates.check_certificates,
            }
        case Stage.REVISION:
            from yrnode.programs.etcd import preflight_upgrade

            return {preflight_upgrade.NAME: preflight_upgrade.check_etcd_upgrade}
        case Stage.FULL:
            return {"versions": preflight_version.check_etcd_version}
    return {}


def describe_ignored_variables(host: Host, _: Collection[ComponentSpec]) -> list[str]:
    names = sorted(name for name in host.engine_env if name.startswith(("ETCD_", "ETCDCTL_")))
    effect = "ranks and the router get it, etcd does not: its settings are in etcd of the cluster file"
    return [f"env_from sets {', '.join(names)}: {effect}"] if names else []
