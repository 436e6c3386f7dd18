"""What differs for a worker that meets the others in etcd: its flags, its checks and its connections."""

from __future__ import annotations

import asyncio
import logging
import re
from dataclasses import replace
from itertools import pairwise

from yrnode.config.cluster import Cluster
from yrnode.config.etcd import CERTIFICATE_DNS_NAME, Tls
from yrnode.config.layout import list_etcd_endpoints
from yrnode.model.check_params import WorkerParams
from yrnode.model.spec import CheckSpec, ComponentSpec
from yrnode.process.instance import Instance
from yrnode.process.stalled_connections import end_stalled_connections, limit_silence
from yrnode.programs.base.hooks import LifecycleHooks

log = logging.getLogger("yrnode.node")
FORMER_NAMES = {
    "coordinator_address": "etcd_address",
    "health_check_path": "liveness_check_path",
    "ascend_device_ids": "remote_h2d_device_ids",
}


def convert_flags(flags: dict[str, str], cluster: Cluster) -> dict[str, str]:
    """Return the flags of a worker with coordinators as they are for one with etcd."""
    converted = {}
    for flag, value in flags.items():
        converted[FORMER_NAMES.get(flag, flag)] = value
        # The order stays that of the running workers, whose commands an upgrade must not change.
        if flag == "max_log_file_num":
            converted |= _build_tls_flags(cluster.etcd.tls)
    return converted | {"etcd_address": ",".join(url.split("://", 1)[1] for url in list_etcd_endpoints(cluster))}


def _build_tls_flags(tls: Tls | None) -> dict[str, str]:
    if tls is None:
        return {}
    files = {"etcd_ca": tls.ca, "etcd_cert": tls.cert, "etcd_key": tls.key}
    flags = {name: str(path) for name, path in files.items() if path}
    if tls.directory:
        # The worker expects one host name in the certificates of all etcd members.
        flags["etcd_target_name_override"] = CERTIFICATE_DNS_NAME
    return {"enable_etcd_auth": "true", **flags}


def build_checks(params: WorkerParams) -> tuple[CheckSpec, ...]:
    """Build the checks that `kv` depends on.

    A worker that has not been registered as ready for 30 s is restarted alone. That does not help one that is missing
    in the ring: the ring check only observes, and the cache group decides.
    """
    registration = CheckSpec(
        "registration", period_s=2.0, timeout_s=2.0, failure_threshold=15, gate=True, params=params
    )
    return registration, replace(registration, name="ring", triggers_restart=False)


def list_etcd_ports(spec: ComponentSpec) -> list[int]:
    """List a port for each member of etcd that the worker may connect to."""
    addresses = dict(pairwise(spec.argv)).get("--etcd_address", "")
    return [int(port) for port in re.findall(r":(\d+)(?:,|$)", addresses)]


class EtcdConnectionHooks(LifecycleHooks):
    """Keeps the worker from waiting on a dead connection to etcd."""

    async def maintain_instance(self, instance: Instance) -> None:
        """Limit how long the worker's connections to etcd may be silent.

        The worker stays with a silent member of etcd until its lease has expired, although others answer.
        """
        ports = list_etcd_ports(instance.spec)
        if len(ports) > 1 and instance.main_watcher is not None:
            await asyncio.to_thread(limit_silence, instance.main_watcher.process, ports)

    async def resume_after_outage(self, instance: Instance) -> None:
        watcher = instance.main_watcher if instance.spec.keeps_state_in_etcd else None
        if watcher is not None and (count := await asyncio.to_thread(end_stalled_connections, watcher.process)):
            log.info("%s: closed %d connections that the outage had stalled; it reconnects", self._name, count)
