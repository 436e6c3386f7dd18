"""What the web page shows of incidents, problems, repeated faults and notices."""

from typing import Annotated

from typing_extensions import TypedDict

from yrnode.interface.doc import Doc

_ROLES = ("detail", "pattern", "since", "fact", "field", "estimate", "advice", "commands", "runbook", "more")


class CardLineJson(TypedDict):
    role: Annotated[str, Doc("where and how it is shown", _ROLES)]
    label: Annotated[str, Doc("the words before the text; for commands, the other node on which they help")]
    text: Annotated[str, Doc("the line itself")]
    at: Annotated[str | None, Doc("the time that it is about")]
    details: Annotated[list[str], Doc("what was seen, a remark, or the commands")]


class CardJson(TypedDict):
    kind: Annotated[str, Doc("what it is about", ("incident", "problem", "repetition", "notice"))]
    name: Annotated[str, Doc("the name of an incident, or a word for the subject")]
    level: Annotated[str, Doc("how serious it is; empty for a mere notice", ("bad", "warn"))]
    title: Annotated[str, Doc("what has happened")]
    lines: Annotated[list[CardLineJson], Doc("what else is known, and what to do")]
