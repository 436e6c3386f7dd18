"""Read the calls of launch_online_dp.py, each of which starts the ranks of one node:

    # 10.0.0.2 P
    python launch_online_dp.py --dp-size 4 --tp-size 4 --dp-size-local 2 --dp-rank-start 2 --dp-address 10.0.0.1 …

It runs run_dp_template.sh once for each rank, with the devices, the port, the rank and so on as parameters.
"""

import os
import re
from collections.abc import Iterable

from yrnode.config.limits import MAX_DEVICES, MAX_NODE_DEVICES
from yrnode.extras.importer.model.import_notes import ImportNotes
from yrnode.extras.importer.model.partial_values import is_known
from yrnode.extras.importer.model.started_process import RankLaunch, StartedProcess, is_address, is_python
from yrnode.extras.importer.shell.script_files import GivenScript
from yrnode.model.grouping import group_pairs

LAUNCHER = "launch_online_dp.py"
_TEMPLATE = "run_dp_template.sh"
_DEFAULTS = {
    "--dp-size": "",
    "--tp-size": "1",
    "--dp-size-local": "-1",
    "--dp-rank-start": "0",
    "--vllm-start-port": "9000",
    "--dp-address": "",
    "--dp-rpc-port": "12345",
}
_IPV4 = re.compile(r"(?<![\d.])\d{1,3}(?:\.\d{1,3}){3}(?![\d.])")
_ROLES = {
    "kv_producer": re.compile(r"(?<![A-Za-z])(P|[Pp]refill(er)?)(?![A-Za-z])"),
    "kv_consumer": re.compile(r"(?<![A-Za-z])(D|[Dd]ecode(r)?)(?![A-Za-z])"),
}
_SERVER = re.compile(r"vllm\W{1,9}(serve|entrypoints)")
_PARAMETER = re.compile(r"\$\{?[2-7]")


def find_launcher(argv: tuple[str, ...]) -> int | None:
    """Return the position of launch_online_dp.py in a command."""
    words = argv[:4] if is_python(argv[0]) or not is_known(argv[0]) else argv[:1]
    return next((at for at, word in enumerate(words) if os.path.basename(word) == LAUNCHER), None)


def parse_rank_launch(process: StartedProcess, notes: ImportNotes) -> RankLaunch | None:
    """Parse the flags of launch_online_dp.py. Return None, with a note, if its numbers are not known."""
    flags = dict(_DEFAULTS)
    words = iter(process.argv[(find_launcher(process.argv) or 0) + 1 :])
    for word in words:
        name, equals, value = word.partition("=")
        if name in flags:
            flags[name] = value if equals else next(words, "")
        else:
            notes.not_read.add(process.source, word, f"not a flag of {LAUNCHER}")
    *numbers, head_address, rpc_port = flags.values()
    if not all(re.fullmatch("[0-9]{1,6}", text) or (at, text) == (2, "-1") for at, text in enumerate(numbers)):
        notes.not_read.add(process.source, process.text, "its sizes are not known; write them as numbers")
        return None
    size, tensor_parallel, local_size, first_rank, port = map(int, numbers)
    if not (1 <= size <= MAX_DEVICES and 1 <= tensor_parallel <= MAX_NODE_DEVICES):
        reason = f"a group has 1 to {MAX_DEVICES:,} ranks, each with 1 to {MAX_NODE_DEVICES:,} NPUs"
        notes.not_read.add(process.source, process.text, reason)
        return None
    count = size if local_size < 0 else local_size
    if first_rank + count > size:
        reason = (
            f"it starts ranks up to {first_rank + count - 1}, but the last is {size - 1}; the others are left out"
        )
        notes.not_read.add(process.source, process.text, reason)
        count = max(0, size - first_rank)
    return RankLaunch(process.source, size, tensor_parallel, count, first_rank, head_address, rpc_port, port)


def list_parameters(launch: RankLaunch, local_rank: int) -> tuple[str, ...]:
    """Return the values of `$1`, `$2` and so on for one rank of the node."""
    first_device = local_rank * launch.tensor_parallel
    devices = ",".join(map(str, range(first_device, first_device + launch.tensor_parallel)))
    rank = launch.port + local_rank, launch.group_size, launch.first_rank + local_rank
    return tuple(map(str, (devices, *rank, launch.head_address, launch.rpc_port, launch.tensor_parallel)))


def find_node_address(process: StartedProcess, comment: str, launch: RankLaunch, has_other_calls: bool) -> str:
    """Several calls in one file are usually one for each node, so there the comment counts more than the folder."""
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

    def __init__(self, scripts: Iterable[GivenScript]) -> None:
        self._all = [script for script in scripts if is_template(script)]
        self._by_role = {role: [script for script in self._all if role in script.code] for role in _ROLES}
        self._by_folder = group_pairs((os.path.dirname(os.path.abspath(script.file)), script) for script in self._all)

    def find(self, process: StartedProcess, comment: str, notes: ImportNotes) -> GivenScript | None:
        """Find the template of a call: in its folder, or the only one, or the only one of the same role."""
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
