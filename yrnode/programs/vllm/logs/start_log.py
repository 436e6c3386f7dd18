"""Recognize the phases of a start in the log of vLLM."""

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


def find_start_markers(output: str) -> Iterator[StartMarker]:
    for found in _MARKER.finditer(output):
        if found[1] is None:
            yield from map(StartMarker, _TEXTS[found[0]])
        else:
            yield StartMarker(StartPhase.WEIGHTS, int(found[1]))
