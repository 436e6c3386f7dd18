"""Combine the lines of server.sh with run_dp_template.sh, and find the node that each line is for."""

import os
from collections.abc import Sequence

from yrnode.script_importer import vllm
from yrnode.script_importer.flags import HostPort, strip_wrappers
from yrnode.script_importer.interpreter import interpret_script
from yrnode.script_importer.launch_online_dp import LAUNCHER, RankLaunch
from yrnode.script_importer.model import partial_values
from yrnode.script_importer.model.import_notes import ImportNotes
from yrnode.script_importer.script_reader import RankTemplate, ScriptContents

_ADDRESS = "address"
"""Stands for the address of the node in a template, like a parameter of the script."""


def list_launched_servers(contents: ScriptContents, notes: ImportNotes) -> list[vllm.ServeCommand]:
    """List the servers that the lines of all server.sh start."""
    found = [(launch, _find_template(launch, contents, notes)) for launch in contents.launches]
    pairs = [(launch, template) for launch, template in found if template is not None]
    for template in contents.templates:
        if not any(used is template for _, used in pairs):
            reason = "no server.sh starts this script; import it too, from the same directory"
            notes.not_read.add(template.server.source, "vllm serve with parameters", reason)
    servers = []
    for launch, template in pairs:
        # A template for several nodes contains the address of one of them, or a placeholder.
        has_one_node = sum(used is template for _, used in pairs) == 1
        addresses = _list_addresses(launch, template, pairs, contents)
        addresses += template.server.address_candidates if has_one_node else []
        addresses = list(dict.fromkeys(filter(vllm.is_address, addresses)))
        if len(addresses) > 1:
            reason = f"the scripts have {' and '.join(addresses)} for it; the first is used, check it"
            notes.unresolved.add(launch.source, f"node of rank {launch.first_rank}", reason)
        servers += _build_servers(launch, template, next(iter(addresses), ""), has_one_node, notes)
    return servers


def _find_template(launch: RankLaunch, contents: ScriptContents, notes: ImportNotes) -> RankTemplate | None:
    """Find the template of a line: in the same directory, or the only one, or the only one of the same role."""
    templates = contents.templates
    same_role = [template for template in templates if template.server.role == launch.role]
    directory = os.path.dirname(launch.source.file)
    here = [template for template in templates if os.path.dirname(template.server.source.file) == directory]
    for candidates in (here, [t for t in here if t.server.role == launch.role], templates, same_role):
        if len(candidates) == 1:
            return candidates[0]
    reason = "run_dp_template.sh is missing; import it too"
    if templates:
        reason = "several run_dp_template.sh could belong to it; put each into the directory of its server.sh"
    notes.not_read.add(launch.source, f"{LAUNCHER} … --dp-rank-start {launch.first_rank}", reason)
    return None


def _list_addresses(
    launch: RankLaunch,
    template: RankTemplate,
    pairs: Sequence[tuple[RankLaunch, RankTemplate]],
    contents: ScriptContents,
) -> list[str]:
    """List the addresses that the node may have, the most reliable first."""
    role = template.server.role
    first_ranks = {
        other.first_rank
        for other, used in pairs
        if used.server.role == role
        and (other.group_key, other.tensor_parallel) == (launch.group_key, launch.tensor_parallel)
    }
    found = [launch.address]
    for proxy in contents.proxies:
        servers = proxy.decode if role == "consumer" else proxy.prefill
        found.append(_find_in_proxy(launch, sorted(first_ranks), servers))
    return found


def _find_in_proxy(launch: RankLaunch, first_ranks: list[int], servers: Sequence[HostPort]) -> str:
    """Find the node in the proxy's list, which has all ranks or all nodes in order."""
    hosts = [host for host, _ in servers]
    if len(hosts) == launch.group_size:
        return hosts[launch.first_rank] if launch.first_rank < len(hosts) else ""
    nodes = list(dict.fromkeys(hosts))
    return nodes[first_ranks.index(launch.first_rank)] if len(nodes) == len(first_ranks) else ""


def _build_servers(
    launch: RankLaunch, template: RankTemplate, address: str, has_one_node: bool, notes: ImportNotes
) -> list[vllm.ServeCommand]:
    """Build the server of each rank that a line starts."""
    fixed = {}
    if not has_one_node:
        own_address = partial_values.mark_unknown(partial_values.PARAMETER, _ADDRESS)
        fixed = {name: own_address for name in vllm.ADDRESS_VARIABLES if name in template.variables}
    parameters = {str(n): partial_values.mark_unknown(partial_values.PARAMETER, str(n)) for n in range(1, 8)}
    # The notes about the template itself exist since it was read first.
    script = interpret_script(template.text, template.server.source.file, ImportNotes(), parameters, fixed)
    command = next(command for command in script.commands if command.source == template.server.source)
    words = strip_wrappers(command.words)[1]
    words = words[next(at for at in range(len(words)) if vllm.is_serve_command(words[at:])) :]
    own_address = address or partial_values.mark_unknown(partial_values.PLACEHOLDER, _ADDRESS)
    servers = []
    for local_rank in range(launch.rank_count):
        values = {**launch.list_parameters(local_rank), _ADDRESS: own_address}
        server = vllm.parse_serve_command(script, command, words, notes, values)
        server.address = address
        server.env = {**launch.env, **server.env}
        server.unset += tuple(name for name in launch.unset if name not in (*server.env, *server.unset))
        server.group_key = f"{launch.group_key} {server.role}"
        server.launched_by = launch.source
        servers.append(server)
    return servers
