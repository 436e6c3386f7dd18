"""Types for values that yrnode saves to disk and to etcd: texts of limited length and numbers of a limited range.

The fields of a record have these types. `store.codec` rejects all other values, and `validity.py` writes no others.
"""

from __future__ import annotations

from typing import Annotated

from annotated_types import Ge, Le, Lt, MaxLen

from yrnode.model.redaction import shorten_text

MAX_TEXT_LENGTH = 2000
MAX_NAME_LENGTH = 255
END = 2**36
"""Every number is smaller. As wall time in seconds it is the year 4147."""
DAY_S = 86400.0

Text = Annotated[str, MaxLen(MAX_TEXT_LENGTH)]
Name = Annotated[str, MaxLen(MAX_NAME_LENGTH)]
Count = Annotated[int, Ge(0), Lt(END)]
Port = Annotated[int, Ge(1), Le(65535)]
Delay = Annotated[float, Ge(0), Le(DAY_S)]
WallTime = Annotated[float, Ge(0), Lt(END)]
Id = Annotated[int, Ge(0), Lt(2**64)]
"""A number that etcd gives to a cluster or a member."""


def truncate_text(text: str) -> str:
    """Return the text as it can be saved: at most MAX_TEXT_LENGTH characters, and valid in UTF-8."""
    if not text.isascii() and (valid := text.encode("utf-8", "backslashreplace").decode()) != text:
        text = valid
    return shorten_text(text, MAX_TEXT_LENGTH)


def truncate_fields(record: object, *names: str) -> None:
    """Truncate these fields of a frozen dataclass. Called by its `__post_init__`."""
    for name in names:
        object.__setattr__(record, name, truncate_text(getattr(record, name)))
