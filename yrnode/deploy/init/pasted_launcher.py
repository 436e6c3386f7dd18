"""Separate a pasted template from the call of launch_online_dp.py that goes with it."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace

from yrnode.config.decoding import clean_text
from yrnode.deploy.init.pasted_variables import list_placement_variables
from yrnode.importer.model.import_notes import ImportNotes, ScriptLine
from yrnode.importer.model.started_process import RankLaunch, StartedProcess
from yrnode.importer.shell.launch_online_dp import LAUNCHER, parse_rank_launch
from yrnode.model.errors import UsageError

LAUNCHER_CALL = re.compile(rf"(?m)^(?!.*\b(echo|printf) )[^#\n]*{re.escape(LAUNCHER)}['\"]?\s+[-\u2010-\u2015\\$]")
_COMMAND_LINE = re.compile(r"(?:.*\\[^\S\n]*\n|.*\n(?=\s{0,200}--))*.*\n")
"""A line with the lines that continue it, which in a guide may lack their backslash."""
_PREPARATION = re.compile(r"\s*(#|$|(\w+=|(export|unset|cd|source|\.|set|mkdir|chmod)\s)(?![\s\S]*\sserve\s))")
"""A line that belongs to a call below it. The template's own lines end with its command or its loop."""


def split_launcher(text: str) -> tuple[str, str]:
    """Return the template and the lines of the launcher, which may be empty. Each line keeps its number."""
    lines = _COMMAND_LINE.findall(f"{clean_text(text)}\n")
    calls = [at for at, line in enumerate(lines) if LAUNCHER_CALL.search(line)]
    if not calls:
        return text, ""
    start, end = calls[0], len(lines)
    while start and _PREPARATION.match(lines[start - 1]):
        start -= 1
    if not start:
        end = calls[-1] + 1
    before, launcher, after = "".join(lines[:start]), "".join(lines[start:end]), "".join(lines[end:])
    return before + "\n" * launcher.count("\n") + after, "\n" * before.count("\n") + launcher


def read_launch(calls: Sequence[StartedProcess]) -> RankLaunch:
    """Return the launch of a group's first host. The calls may be those of all its hosts. Raises UsageError."""
    notes = ImportNotes()
    # The last value counts, and a guide may have a placeholder for this one.
    from_start = (replace(call, argv=(*call.argv, "--dp-rank-start", "0")) for call in calls)
    launches = [launch for call in from_start if (launch := parse_rank_launch(call, notes))]
    for note in notes.not_read:
        raise UsageError(f"{note.source}: {LAUNCHER}: {note.reason}: {note.text}")
    first = launches[0]
    if not first.rank_count:
        raise UsageError(f"{first.source}: --dp-size-local is 0, so {LAUNCHER} starts no rank; correct it")
    for other in launches:
        if _clear_placement(other) != _clear_placement(first):
            advice = "keep only the line for this template, or use yrnode import"
            raise UsageError(f"{other.source}: {LAUNCHER} has other sizes than in line {first.source.line}; {advice}")
    return first


def compare_call_variables(calls: Sequence[StartedProcess]) -> list[str]:
    """Return a note if the calls for several hosts have different variables, other than those of their host."""
    settings = [{*call.env.items(), *((name, None) for name in call.unset)} for call in calls]
    differing = {name for own in settings for name, _ in own ^ settings[0]}
    differing.difference_update(*(list_placement_variables(call, ()) for call in calls))
    effect = f"all hosts get the values of line {calls[0].source.line}"
    return [f"the lines with {LAUNCHER} differ in {', '.join(sorted(differing))}; {effect}"] if differing else []


def _clear_placement(launch: RankLaunch) -> RankLaunch:
    return replace(launch, source=ScriptLine("", 0), head_address="", rpc_port="", port=0)
