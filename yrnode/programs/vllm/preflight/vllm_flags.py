"""Let the installed vLLM check the command lines of ranks, without starting a server (see `vllm_query.py`)."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum
from pathlib import Path

from yrnode.model.flag_check import FlagCheck, FlagResult
from yrnode.model.redaction import Redactor, shorten_text
from yrnode.model.spec import RPC_PORT_PLACEHOLDER, ComponentSpec
from yrnode.programs.base.preflight.query import NoResult, Query, list_variables, run_query
from yrnode.programs.base.spec_secrets import list_spec_secrets
from yrnode.programs.vllm.preflight.npus import are_npus_idle
from yrnode.programs.vllm.spec.vllm_python import UnknownProgram, find_python, group_by_installation

QUERY = Query(Path(__file__).with_name("vllm_query.py"), "check_commands", timeout_s=240.0, low_priority=True)
MAX_DETAIL_LENGTH = 200
EXAMPLE_RPC_PORT = "29550"


class FlagStage(IntEnum):
    """The steps of the check, in their order."""

    FLAGS = 1
    CONFIGURATION = 2
    CONNECTORS = 3


@dataclass(frozen=True)
class CheckedRank:
    """The result of vLLM's validation of one rank.

    `stage`: the step that has given the result. `detail`: one line without secrets.

    `switches_on`: the flags that vLLM has on, or may choose to switch on.
    """

    result: FlagResult
    stage: FlagStage
    detail: str = ""
    switches_on: frozenset[str] = frozenset()


def check_ranks(ranks: Sequence[ComponentSpec], *, may_open_idle_npus: bool = True) -> list[CheckedRank]:
    """Return the result for each rank. Blocks for up to the query's time limit for each installation of vLLM."""
    checks: dict[int, CheckedRank] = {}
    for batch in group_by_installation(ranks):
        checks.update(zip(map(id, batch), _check_batch(batch, may_open_idle_npus), strict=True))
    ordered = (checks[id(rank)] for rank in ranks)
    return [replace(check, detail=_format_detail(check.detail, ranks)) for check in ordered]


def check_flags(new: ComponentSpec, running: ComponentSpec | None) -> FlagCheck:
    """Return the result for a rollout, for which it is enough that the parser accepts the flags and no later stage
    objects.

    The command line of `running` is known to work. If it is rejected too, the query differs from a real start from
    that stage on, for example because a plug-in needs an NPU.
    """
    checks = check_ranks([running, new] if running else [new])
    check = checks[-1]
    if running and checks[0].result is FlagResult.REJECTED:
        stage = checks[0].stage
        if stage is FlagStage.FLAGS or (check.result is FlagResult.REJECTED and stage <= check.stage):
            detail = f"vLLM rejects the running command line: {checks[0].detail}"
            check = CheckedRank(FlagResult.NOT_CHECKED, FlagStage.FLAGS, detail)
    if check.result is FlagResult.NOT_CHECKED and check.stage > FlagStage.FLAGS:
        return FlagCheck(FlagResult.ACCEPTED)
    return FlagCheck(check.result, shorten_text(check.detail, MAX_DETAIL_LENGTH))


def _check_batch(ranks: Sequence[ComponentSpec], may_open_idle_npus: bool) -> list[CheckedRank]:
    """Check ranks of one installation in one process, which starts with the variables that they have in common."""
    first = ranks[0]
    common = {name: value for name, value in first.env.items() if all(r.env.get(name) == value for r in ranks)}
    commands = [{"words": _list_words(rank), "env": list_variables(rank)} for rank in ranks]
    uid = first.account.uid if first.account else os.geteuid()
    try:
        python, module, _ = find_python(first)
        # An import of vLLM may open an NPU, which disturbs nothing while all of them are idle.
        query = replace(QUERY, must_avoid_npus=not (may_open_idle_npus and are_npus_idle(first.env)))
        results = run_query(query, python, replace(first, env=common), module=module, commands=commands, uid=uid)
    except (NoResult, UnknownProgram, OSError) as e:
        return [CheckedRank(FlagResult.NOT_CHECKED, FlagStage.FLAGS, str(e))] * len(ranks)
    return [
        CheckedRank(FlagResult(result), FlagStage[stage.upper()], detail, frozenset(switches))
        for result, stage, detail, *switches in results
    ]


def _list_words(rank: ComponentSpec) -> list[str]:
    return [EXAMPLE_RPC_PORT if word == RPC_PORT_PLACEHOLDER else word for word in rank.argv[len(rank.program) :]]


def _format_detail(message: str, specs: Iterable[ComponentSpec]) -> str:
    message = " ".join(Redactor(list_spec_secrets(specs))(message).split())
    # JSON may contain secrets, which cannot be found if it is invalid.
    message = re.sub(r"Value [{\[].* cannot be converted to .*", "the value is not valid JSON", message)
    # The value of a misspelled --api-key is not known as a secret, so only the flags are kept.
    start, marker, words = message.partition("unrecognized arguments: ")
    if marker:
        message = start + marker + (" ".join(re.findall(r"(?<!\S)--[\w.-]+", words)) or "a value without a flag")
    # Pydantic appends a part of the input, in which a secret is no longer recognized.
    return message.partition(" [type=")[0]
