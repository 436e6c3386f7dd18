"""The result of checking a rank's command line with vLLM's own parser."""

from __future__ import annotations

from dataclasses import dataclass

from yrnode.model.formats import OpenEnum
from yrnode.model.limits import Text


class FlagResult(OpenEnum):
    CHECKING = "checking"
    ACCEPTED = "accepted"
    REJECTED = "rejected"
    NOT_CHECKED = "not-checked"


@dataclass(frozen=True)
class FlagCheck:
    """Whether vLLM's parser accepts a rank's flags.

    `detail`: one line without secrets that names the rejected flag, or why the flags were not checked.
    """

    result: FlagResult
    detail: Text = ""
