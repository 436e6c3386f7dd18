"""Find the nodes on which Ray runs a rank. Only the first has a `vllm serve`; the others have only `ray start`."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace

from yrnode.importer.addresses import NIC_VARIABLES
from yrnode.importer.flags import ParsedFlags, parse_host_port
from yrnode.importer.model.import_notes import ImportNotes
from yrnode.importer.model.started_process import StartedProcess
from yrnode.importer.services import RAY_HEAD, RAY_WORKER, name_service
from yrnode.importer.vllm import DEVICES, ServeCommand, parse_devices

_NODE_VARIABLES = ("HCCL_IF_IP", "VLLM_HOST_IP", *NIC_VARIABLES)


@dataclass
class RayCluster:
    daemons: list[StartedProcess]
    """The head first."""
    groups: list[list[ServeCommand]]
    """The groups that use it."""
    is_part_of_group: bool = False
    """Whether it runs on exactly the nodes of its only group."""


def find_ray_clusters(
    services: Sequence[StartedProcess], groups: Sequence[list[ServeCommand]], notes: ImportNotes
) -> list[RayCluster]:
    """Find each Ray cluster with its daemons and the groups that use it.

    A group whose rank Ray spreads gets a part for each further node.
    """
    heads = [process for process in services if name_service(process.argv) == RAY_HEAD]
    by_head = defaultdict(list, {head.address or str(head.origin): [head] for head in heads})
    for worker in (process for process in services if name_service(process.argv) == RAY_WORKER):
        host = parse_host_port(ParsedFlags(worker.argv).pop_text("address"))[0]
        by_head[next(iter(by_head)) if len(heads) == 1 else host].append(worker)
    users = [group for group in groups if group[0].args.get("distributed-executor-backend") == "ray"]
    clusters = []
    for daemons in by_head.values():
        own = [group for group in users if len(by_head) == 1 or _find_daemon(group[0], daemons)]
        cluster = RayCluster(daemons, own)
        if len(own) == 1 and own[0][0].group_size == 1:
            cluster.is_part_of_group = _spread_rank(own[0], daemons, notes)
        clusters.append(cluster)
    return clusters


def _find_daemon(server: ServeCommand, daemons: Sequence[StartedProcess]) -> StartedProcess | None:
    place = server.process.address or server.process.origin
    return next((daemon for daemon in daemons if (daemon.address or daemon.origin) == place), None)


def _spread_rank(group: list[ServeCommand], daemons: list[StartedProcess], notes: ImportNotes) -> bool:
    """Give each node of Ray an equal part of the rank. Return whether that is possible."""
    server = group[0]
    local = _find_daemon(server, daemons)
    if local is None and not (server.process.address and daemons[0].address):
        # The guides run vLLM beside the head.
        local = daemons[0]
        if not server.process.address:
            server.process = replace(server.process, address=local.address, origin=local.origin)
        daemons[0] = local = replace(local, address=server.process.address)
    server.devices = server.devices or parse_devices(local.env if local else {})
    if len(daemons) > 1 and len(server.devices) >= server.rank_width:
        # It fits on its own node.
        return False
    share, rest = divmod(server.rank_width, len(daemons))
    if local is None or rest or 0 < len(server.devices) < share:
        reason = f"its {server.rank_width} NPUs cannot be spread over the {len(daemons)} nodes of Ray; correct ranks"
        notes.unresolved.add(server.source, "--distributed-executor-backend ray", reason)
        return False
    server.nodes_per_rank = len(daemons)
    shared_env = {name: value for name, value in server.env.items() if name not in (*_NODE_VARIABLES, DEVICES)}
    for daemon in (daemon for daemon in daemons if daemon is not local):
        devices = parse_devices(daemon.env) or server.devices
        process = replace(server.process, address=daemon.address, origin=daemon.origin, env=daemon.env)
        group.append(replace(server, process=process, env=shared_env, devices=devices, part=len(group), port=None))
    return True
