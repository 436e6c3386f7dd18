"""The description of an HTTP route, from which it is served and documented."""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

MAX_BODY_BYTES = 64 * 1024


@dataclass(frozen=True)
class Route:
    """The types of answers are texts such as "status.StatusJson", so that the daemon need not import `interface/`."""

    summary: str
    handler: Callable[..., Awaitable[Any]]
    """It gets the request, and returns the response. With `body`, it also gets that, and returns only the JSON."""
    answer: Any = None
    """The type of the JSON."""
    query: Mapping[str, Any] = field(default_factory=dict)
    required: tuple[str, ...] = ()
    body: Any = None
    converts_values: bool = False
    """Whether the body may have "5" for a number, or 0 for false. Only routes that were released like this do."""
    max_body_bytes: int = MAX_BODY_BYTES
    text_type: str = ""
    messages: Mapping[str, Any] = field(default_factory=dict)
    """The types of its server-sent events, by name."""
    is_probe: bool = False
    """It returns the answer with status 503 too."""
