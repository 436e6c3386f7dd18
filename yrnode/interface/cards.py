"""What the web page shows of incidents, problems, repeated faults and notices."""

from typing import Annotated

from typing_extensions import TypedDict

from yrnode.interface.doc import Doc

_ROLES = ("detail", "pattern", "since", "fact", "field", "estimate", "advice", "commands", "runbook", "more")


class CardLineJson(TypedDict):
    role: Annotated[str, Doc("the line's role, which determines its layout", _ROLES)]
    label: Annotated[str, Doc("the label before the text; for commands, the remote node to run them on")]
    text: Annotated[str, Doc("the text of the line")]
    at: Annotated[str | None, Doc("the time that the line refers to")]
    details: Annotated[list[str], Doc("diagnostic details, a note, or the commands to run")]


class CardJson(TypedDict):
    kind: Annotated[str, Doc("the kind of card", ("incident", "problem", "repetition", "notice"))]
    name: Annotated[str, Doc("the incident's name, or a keyword for the card's subject")]
    level: Annotated[str, Doc("the severity; empty for an informational notice", ("bad", "warn"))]
    title: Annotated[str, Doc("the title of the card")]
    lines: Annotated[list[CardLineJson], Doc("further details and advice")]
