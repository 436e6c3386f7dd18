"""Recognize the phases and the progress bars of a start in the log of vLLM."""

from __future__ import annotations

import re
from collections.abc import Iterator

from yrnode.model.rank_start import StartMarker, StartPhase

_TEXTS = {
    "Starting to load model": (StartPhase.WEIGHTS,),
    "Loading model from scratch": (StartPhase.WEIGHTS,),
    "Loading weights took": (StartPhase.WEIGHTS, StartPhase.WARM_UP),
    "Model loading took": (StartPhase.WEIGHTS, StartPhase.WARM_UP),
    "Loading model weights took": (StartPhase.WEIGHTS, StartPhase.WARM_UP),  # vLLM Ascend
    "for vLLM's torch.compile": (StartPhase.COMPILATION,),
    "Dynamo bytecode transform time": (StartPhase.COMPILATION,),
    "Compiling a graph for": (StartPhase.COMPILATION,),
    "torch.compile took": (StartPhase.COMPILATION, StartPhase.WARM_UP),
    "torch.compile and initial profiling": (StartPhase.COMPILATION, StartPhase.WARM_UP),
    "Warming up model for the compilation": (StartPhase.COMPILATION,),  # on a CPU
    "Warming up done": (StartPhase.WARM_UP,),
    "KV cache size:": (StartPhase.WARM_UP,),
    "Application startup complete": (StartPhase.FIRST_ANSWER,),
}
"""The phase that each text belongs to. A text with two phases ends the first and begins the second."""
_PROGRESS_BAR = r"[Ll]oading [\w ()]{3,60}: {1,3}(100|[0-9]{1,2})% Completed \|"
_MARKER = re.compile("|".join((_PROGRESS_BAR, *map(re.escape, _TEXTS))))
_BAR = re.compile(r"(100|[0-9]{1,2})%(?: Completed |\|[^|]{0,400})\| *([0-9.]{1,12}\w?)/([0-9.]{1,12}\w?)")
"""A bar of tqdm, in its own format or in vLLM's: the percentage, the count and the total."""
_PROCESS = re.compile(r"\((\w{1,60}) pid=")
MAX_LINE_LENGTH = 1000


def find_bars(output: str) -> Iterator[tuple[str, float]]:
    """Yield the name of each progress bar in the output, and the share that is done.

    The name consists of the process, the description and the total. It has no other number, such as a time.
    """
    for line in (line[:MAX_LINE_LENGTH] for line in output.splitlines() if "%" in line):
        if found := _BAR.search(line):
            percent, count, total = found.groups()
            process = _PROCESS.search(line)
            description = re.sub(r"[^A-Za-z]", "", line[: found.start()])
            is_exact = count.isdecimal() and total.isdecimal() and int(total) > 0
            share = int(count) / int(total) if is_exact else int(percent) / 100
            yield f"{process[1] if process else ''} {description} {total}", share


def find_start_markers(output: str) -> Iterator[StartMarker]:
    for found in _MARKER.finditer(output):
        if found[1] is None:
            yield from map(StartMarker, _TEXTS[found[0]])
        else:
            yield StartMarker(StartPhase.WEIGHTS, int(found[1]))
