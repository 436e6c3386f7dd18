"""Read the calls of launch_online_dp.py, each of which starts the ranks of one node:

    # 10.0.0.2 P
    python launch_online_dp.py --dp-size 4 --tp-size 4 --dp-size-local 2 --dp-rank-start 2 --dp-address 10.0.0.1 …

It runs a template once for each rank, with the devices, the port, the rank and so on as parameters.
"""

import os
import re
from collections.abc import Iterator, Mapping
from dataclasses import replace

from yrnode.config.limits import MAX_DEVICES, MAX_NODE_DEVICES
from yrnode.importer.model.import_notes import ImportNotes
from yrnode.importer.model.partial_values import is_known
from yrnode.importer.model.started_process import RankLaunch, StartedProcess, is_address, is_python
from yrnode.importer.shell.script_files import GivenScript, GivenScripts
from yrnode.importer.shell.state import ShellState, ShellVariable
from yrnode.model.grouping import group_pairs

LAUNCHER = "launch_online_dp.py"
_TEMPLATE = "run_dp_template.sh"
_DEFAULTS = {
    "--dp-size": "",
    "--tp-size": "1",
    "--pcp-size": "1",
    "--pp-size": "1",
    "--dp-size-local": "-1",
    "--dp-rank-start": "0",
    "--vllm-start-port": "9000",
    "--dp-address": "",
    "--dp-rpc-port": "12345",
    "--template": "",
}
_NUMBERS = {
    "--dp-size": "group_size",
    "--tp-size": "tensor_parallel",
    "--pcp-size": "prefill_context_parallel",
    "--pp-size": "pipeline_parallel",
    "--dp-size-local": "rank_count",
    "--dp-rank-start": "first_rank",
    "--vllm-start-port": "port",
}
"""The field of RankLaunch for each flag with a number."""
_IPV4 = re.compile(r"(?<![\d.])\d{1,3}(?:\.\d{1,3}){3}(?![\d.])")
_ROLES = {
    "kv_producer": re.compile(r"(?<![A-Za-z])(P|[Pp]refill(er)?)(?![A-Za-z])"),
    "kv_consumer": re.compile(r"(?<![A-Za-z])(D|[Dd]ecode(r)?)(?![A-Za-z])"),
}
_SERVER = re.compile(r"vllm\W{1,9}(serve|entrypoints)")
_PARAMETER = re.compile(r"\$\{?[2-7]")
_LATER_PARAMETER = re.compile(r"\$\{?[89]")
_PIPELINE_AS_EIGHTH = re.compile(r"""(?i)(pipeline.parallel.size|\bpp(.size)?|-pp)[\s\\="':]{1,40}\$\{?8""")


def find_launcher(argv: tuple[str, ...]) -> int | None:
    """Return the position of launch_online_dp.py in a command."""
    words = argv[:4] if is_python(argv[0]) or not is_known(argv[0]) else argv[:1]
    return next((at for at, word in enumerate(words) if os.path.basename(word) == LAUNCHER), None)


def _parse_flags(process: StartedProcess) -> tuple[dict[str, str], list[str]]:
    """Return the values of all flags, and the words that are not flags of the launcher."""
    flags = dict(_DEFAULTS)
    others = []
    words = iter(process.argv[(find_launcher(process.argv) or 0) + 1 :])
    for word in words:
        name, equals, value = word.partition("=")
        name = "--template" if name == "--script" else name
        if name in flags:
            flags[name] = value if equals else next(words, "")
        else:
            others.append(word)
    return flags, others


def parse_rank_launch(process: StartedProcess, notes: ImportNotes) -> RankLaunch | None:
    """Parse the flags of launch_online_dp.py. Return None, with a note, if its numbers are not known."""
    flags, others = _parse_flags(process)
    for word in others:
        notes.not_read.add(process.source, word, f"not a flag of {LAUNCHER}")
    if flags["--dp-size-local"] == "-1":
        flags["--dp-size-local"] = flags["--dp-size"]
    if not all(re.fullmatch("[0-9]{1,6}", flags[name]) for name in _NUMBERS):
        notes.not_read.add(process.source, process.text, "its sizes are not known; write them as numbers")
        return None
    launch = RankLaunch(
        process.source,
        head_address=flags["--dp-address"],
        rpc_port=flags["--dp-rpc-port"],
        **{field: int(flags[name]) for name, field in _NUMBERS.items()},
    )
    if not (1 <= launch.group_size <= MAX_DEVICES and 1 <= launch.rank_width <= MAX_NODE_DEVICES):
        reason = f"a group has 1 to {MAX_DEVICES:,} ranks, each with 1 to {MAX_NODE_DEVICES:,} NPUs"
        notes.not_read.add(process.source, process.text, reason)
        return None
    end = launch.first_rank + launch.rank_count
    if end > launch.group_size:
        reason = f"it starts ranks up to {end - 1}, but the last is {launch.group_size - 1}; the others are left out"
        notes.not_read.add(process.source, process.text, reason)
        return replace(launch, rank_count=max(0, launch.group_size - launch.first_rank))
    return launch


def build_rank_shells(caller: StartedProcess, launch: RankLaunch, template: GivenScript) -> Iterator[ShellState]:
    """Yield the shell that runs the template, for each rank of the node."""
    inherited = {name: ShellVariable(removed=True) for name in caller.unset}
    inherited |= {name: ShellVariable(value, True, caller.variable_lines[name]) for name, value in caller.env.items()}
    names = [] if _PARAMETER.search(template.code) else re.findall(r"\$\{?(\w+)", template.code)
    for local_rank in range(launch.rank_count):
        values = _list_values(launch, local_rank)
        # One guide's launcher passes variables instead of parameters.
        own = {name: ShellVariable(value, True, launch.source) for name, value in values.items() if name in names}
        yield ShellState(
            template.file,
            os.path.abspath(os.path.join(os.path.dirname(caller.origin.file), caller.directory)),
            changed_directory=caller.directory,
            arguments=_select_parameters(values, template),
            variables=inherited | own,
            sourced=caller.sourced,
        )


def _list_values(launch: RankLaunch, local_rank: int) -> dict[str, str]:
    """Return what one rank of the node gets, in the order of `$1` to `$9`."""
    first_device = local_rank * launch.rank_width
    values = {
        "VISIBLE_DEVICES": ",".join(map(str, range(first_device, first_device + launch.rank_width))),
        "SERVICE_PORT": launch.port + local_rank,
        "DP_SIZE": launch.group_size,
        "DP_RANK": launch.first_rank + local_rank,
        "DP_ADDRESS": launch.head_address,
        "DP_RPC_PORT": launch.rpc_port,
        "TP_SIZE": launch.tensor_parallel,
        "PCP_SIZE": launch.prefill_context_parallel,
        "PP_SIZE": launch.pipeline_parallel,
    }
    return {name: str(value) for name, value in values.items()}


def _select_parameters(values: Mapping[str, str], template: GivenScript) -> tuple[str, ...]:
    """Select the parameters for the template.

    The guides' launchers differ after `$7`, so the template shows which one it is for.
    """
    *common, prefill_context, pipeline = values.values()
    if _PIPELINE_AS_EIGHTH.search(template.code):
        return *common, pipeline
    if _LATER_PARAMETER.search(template.code):
        return *common, prefill_context, pipeline
    return tuple(common)


def find_node_address(process: StartedProcess, comment: str, launch: RankLaunch, has_other_calls: bool) -> str:
    """Find the address of the node that runs a call, or return an empty string.

    Several calls in one file are usually one for each node, so there the comment counts more than the folder.
    """
    written = _IPV4.findall(comment)
    candidates = [*written, process.address] if has_other_calls else [process.address, *written]
    candidates += [launch.head_address] if launch.first_rank == 0 else []
    return next(filter(is_address, candidates), "")


def is_template(script: GivenScript) -> bool:
    return os.path.basename(script.file) == _TEMPLATE or bool(
        _SERVER.search(script.code) and _PARAMETER.search(script.code)
    )


class RankTemplates:
    """The given scripts that launch_online_dp.py could run."""

    def __init__(self, scripts: GivenScripts) -> None:
        self._scripts = scripts
        self._all = [script for script in scripts.values() if is_template(script)]
        self._by_role = {role: [script for script in self._all if role in script.code] for role in _ROLES}
        self._by_folder = group_pairs((os.path.dirname(os.path.abspath(script.file)), script) for script in self._all)

    def find(self, process: StartedProcess, comment: str, notes: ImportNotes) -> GivenScript | None:
        """Find the template of a call: the named one, that in its folder, the only one, or that of the same role."""
        flags, _ = _parse_flags(process)
        if named := flags["--template"]:
            folder = os.path.abspath(os.path.join(os.path.dirname(process.origin.file), process.directory))
            script = self._scripts.find(named, process.source.file, folder, process.address)
            if not script:
                notes.not_read.add(process.source, process.text, f"{named} is missing; import it too")
            return script
        texts = comment, process.source.file
        role = next((role for text in texts for role, word in _ROLES.items() if word.search(text)), "")
        choices = []
        for file, directory in ((process.origin.file, process.directory), (process.source.file, "")):
            here = self._by_folder.get(os.path.abspath(os.path.join(os.path.dirname(file), directory)), [])
            same_role = [script for script in here if role and role in script.code]
            choices += [here, same_role, [script for script in here if os.path.basename(script.file) == _TEMPLATE]]
        for candidates in (*choices, self._all, self._by_role.get(role, [])):
            if len(candidates) == 1:
                return candidates[0]
        reason = f"{_TEMPLATE} is missing; import it too"
        if self._all:
            reason = f"several {_TEMPLATE} could belong to it; put each into the directory of its server.sh"
        notes.not_read.add(process.source, process.text, reason)
        return None
