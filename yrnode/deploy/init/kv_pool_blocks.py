"""Take the blocks that start a KV pool's master or providers out of what follows `--` of `yrnode init`."""

from __future__ import annotations

import itertools
import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass, replace

from yrnode.config.kv_pools import find_master_pool, find_provider_pool, parse_mooncake_flags
from yrnode.deploy.init.pasted_command import QUOTED_COMMAND, read_pool_processes
from yrnode.deploy.init.pasted_text import needs_value, repair_words
from yrnode.deploy.init.pasted_variables import (
    describe_relative_paths,
    format_variables,
    list_placement_variables,
    select_commands,
)
from yrnode.importer.flags import reject_disguised_flags
from yrnode.importer.model.import_notes import ImportNotes
from yrnode.importer.model.partial_values import MARKS, format_unknown, is_known
from yrnode.importer.model.started_process import StartedProcess, locate_serve_command
from yrnode.importer.service_entries import format_command
from yrnode.model.errors import UsageError

_POOL_PROGRAM = re.compile(r"mooncake_(master|client)|MetaService|mmc_meta_service|MMC_LOCAL_CONFIG_PATH")


@dataclass(frozen=True)
class PoolProgram:
    """A master or a provider of memory. Its words, variables and commands are as the cluster file needs them."""

    process: StartedProcess
    notes: Sequence[str] = ()

    @property
    def is_master(self) -> bool:
        return bool(find_master_pool(self.process.argv))

    @property
    def pool(self) -> str:
        return find_master_pool(self.process.argv) or find_provider_pool(self.process.argv)


def take_pool_programs(words: Sequence[str]) -> tuple[list[str], list[PoolProgram]]:
    """Split the words into those for vLLM and the programs of a KV pool. Raises UsageError."""
    remaining: list[list[str]] = []
    programs: list[PoolProgram] = []
    for is_separator, found in itertools.groupby(words, "--".__eq__):
        if not is_separator:
            others, taken = _split_part(list(found))
            remaining += [others] if others else []
            programs += taken
    if not programs:
        return list(words), []
    kinds = [(program.pool, program.is_master) for program in programs]
    for pool, is_master in kinds:
        if kinds.count((pool, is_master)) > 1:
            raise UsageError(f"there are several {'masters' if is_master else 'providers'} of {pool}; keep one")
    return [word for part in remaining for word in ("--", *part)][1:], programs


def _split_part(words: list[str]) -> tuple[list[str], list[PoolProgram]]:
    """Split the words between two `--`. They are one command, or may have quoted blocks."""
    others: list[str] = []
    programs: list[PoolProgram] = []
    for previous, word in itertools.pairwise(("", *words)):
        is_block = not needs_value(previous) and not word.startswith("-") and previous != "-c"
        found = _read_block(word) if is_block and (len(words) == 1 or re.search(r"\s", word)) else []
        others += [] if found else [word]
        programs += found
    is_command = others and not others[0].startswith("-") and locate_serve_command(tuple(others)) is None
    if is_command and len(others) > 1 and (found := _read_block(_join_command(others))):
        return [], programs + found
    return others, programs


def _join_command(words: Sequence[str]) -> str:
    """Quote the words as one shell command, behind `env`.

    Without `env`, the shell would take a quoted `NAME=value` at the beginning for the program.
    """
    return shlex.join(("env", *repair_words(words)))


def _read_block(text: str) -> list[PoolProgram]:
    """Return the programs of a KV pool that the block starts, or none if it is for vLLM."""
    if QUOTED_COMMAND.search(text) or not _POOL_PROGRAM.search(text) or any(mark in text for mark in ("\0", *MARKS)):
        return []
    try:
        processes, notes = read_pool_processes(text)
        return [_format_program(process, notes) for process in processes]
    except UsageError as e:
        raise UsageError(f"for the KV pool: {e.lines[0]}") from None


def _format_program(process: StartedProcess, block_notes: Sequence[str]) -> PoolProgram:
    reject_disguised_flags(process.argv, str(process.source))
    notes = list(block_notes)
    if not is_known(process.argv[0]) and "python" in process.argv[0].lower():
        notes.append(f"{format_unknown(process.argv[0])} is not known, so the Python of vLLM is used")
        process = replace(process, argv=("python", *process.argv[1:]))
    problems = ImportNotes()
    argv = format_command(process, problems)
    for note in problems.unresolved:
        advice = "use its absolute path on the hosts" if note.text in process.argv else "replace it with its value"
        raise UsageError(f"{note.source}: {note.text} is not known on the hosts; {advice}")
    flags = {f"--{name}": value for name, value in parse_mooncake_flags(argv).items()}
    notes += describe_relative_paths(process, flags)
    if placement := list_placement_variables(process, ()):
        notes.append(f"ignored because they describe one host: {', '.join(placement)}")
    env, reserved = format_variables(process, {k: v for k, v in process.env.items() if k not in placement})
    if process.unset:
        notes.append(f"ignored because a service has no key for it: unset {' '.join(process.unset)}")
    process = replace(process, argv=tuple(argv), env=env, commands=select_commands([process], env))
    return PoolProgram(process, [f"for the KV pool: {note}" for note in (*notes, *reserved)])
