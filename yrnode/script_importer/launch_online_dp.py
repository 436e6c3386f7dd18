"""Read the lines of server.sh, each of which starts the ranks of one node through launch_online_dp.py:

    # 10.0.0.2 P
    python launch_online_dp.py --dp-size 4 --tp-size 4 --dp-size-local 2 --dp-rank-start 2 --dp-address 10.0.0.1 …

It runs run_dp_template.sh once for each rank, with the devices, the port, the rank and so on as parameters.
"""

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass

from yrnode.script_importer.flags import ParsedFlags
from yrnode.script_importer.model.import_notes import ImportNotes, ScriptLine
from yrnode.script_importer.shell_script import ShellCommand
from yrnode.script_importer.vllm import is_address

LAUNCHER = "launch_online_dp.py"
MAX_RANKS = 1024
_IPV4 = re.compile(r"(?<![\d.])\d{1,3}(?:\.\d{1,3}){3}(?![\d.])")
_ROLES = {
    "producer": re.compile(r"(?<![A-Za-z])(P|[Pp]refill(er)?)(?![A-Za-z])"),
    "consumer": re.compile(r"(?<![A-Za-z])(D|[Dd]ecode(r)?)(?![A-Za-z])"),
}


@dataclass
class RankLaunch:
    """The ranks of one node."""

    source: ScriptLine
    group_size: int
    tensor_parallel: int
    rank_count: int
    first_rank: int
    head_address: str
    """Address of rank 0; may be unknown."""
    rpc_port: str
    port: int
    """Port of the first rank of the node."""
    env: Mapping[str, str]
    unset: tuple[str, ...]
    address: str
    """Address of the node, empty if neither the comment above the line nor the flags have it."""
    role: str
    """producer, consumer or empty, from the comment above the line or the path of the file."""

    @property
    def group_key(self) -> str:
        return f"{self.head_address} {self.rpc_port} {self.group_size}"

    def list_parameters(self, local_rank: int) -> dict[str, str]:
        """Return the values of `$1`, `$2` and so on for one rank of the node."""
        first_device = local_rank * self.tensor_parallel
        devices = ",".join(map(str, range(first_device, first_device + self.tensor_parallel)))
        rank = self.port + local_rank, self.group_size, self.first_rank + local_rank
        values = devices, *rank, self.head_address, self.rpc_port, self.tensor_parallel
        return {str(number): str(value) for number, value in enumerate(values, 1)}


def find_launcher(words: list[str]) -> int | None:
    """Return the position of launch_online_dp.py in a command."""
    return next((at for at, word in enumerate(words[:4]) if os.path.basename(word) == LAUNCHER), None)


def parse_rank_launch(command: ShellCommand, words: list[str], notes: ImportNotes) -> RankLaunch | None:
    """Parse the flags of launch_online_dp.py. Return None, with a note, if its numbers are not known."""
    flags = ParsedFlags(words)
    source = command.source
    # The defaults are those of launch_online_dp.py.
    size = flags.pop_number("dp-size")
    tensor_parallel = flags.pop_number("tp-size", 1)
    first_rank = flags.pop_number("dp-rank-start", 0)
    port = flags.pop_number("vllm-start-port", 9000)
    local_size = flags.pop_number("dp-size-local")
    head_address = flags.pop_text("dp-address")
    rpc_port = flags.pop_text("dp-rpc-port") or "12345"
    flags.unexpected += [f"--{name}" for name in flags]
    flags.report_unexpected(source, notes)
    if size is None or tensor_parallel is None or first_rank is None or port is None:
        notes.not_read.add(source, command.text, "its sizes are not known; write them as numbers")
        return None
    if not 1 <= size <= MAX_RANKS or tensor_parallel > MAX_RANKS:
        notes.not_read.add(source, command.text, f"its sizes are not between 1 and {MAX_RANKS}")
        return None
    comment = " ".join(command.comments[-1:])
    address = next(filter(is_address, _IPV4.findall(comment)), "")
    if not address and first_rank == 0 and is_address(head_address):
        address = head_address
    role = next((role for text in (comment, source.file) for role, word in _ROLES.items() if word.search(text)), "")
    remaining = max(0, size - first_rank)
    count = remaining if local_size is None else min(local_size, remaining)
    return RankLaunch(
        source=source,
        group_size=size,
        tensor_parallel=tensor_parallel,
        rank_count=count,
        first_rank=first_rank,
        head_address=head_address,
        rpc_port=rpc_port,
        port=port,
        env=command.env,
        unset=command.unset,
        address=address,
        role=role,
    )
