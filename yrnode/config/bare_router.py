"""A bare router is a known router program without the relay in front of it, as yrnode 0.6.0 has allowed.

Only a revision whose reading is before `RELAY_READING` has one. New text gets the relay, and with it that reading.
"""

# Delete in 0.8.0, with all code that has this mark. `RELAY_READING` stays, because the IDs of revisions cover it.

from collections.abc import Callable
from dataclasses import replace

from yrnode.config.cluster import Cluster
from yrnode.config.limits import AboveLimit
from yrnode.config.router import RELAY_IS_REQUIRED, choose_kind
from yrnode.config.yaml import Document
from yrnode.model.errors import UsageError


def was_bare(document: Document) -> bool:
    """Whether yrnode 0.6.0 runs this file's router without a relay, and a later version with one."""
    router = document.data.get("router") if isinstance(document.data, dict) else None
    if not isinstance(router, dict) or choose_kind(router) in ("relay", "command"):
        return False
    return router.get("relay", False) is False


def add_relay(
    document: Document, build: Callable[[Document], Cluster], *, is_stored: bool
) -> tuple[Cluster | None, tuple[str, ...]]:
    """Build the cluster of such a file with the relay. Return it, or None if it is invalid, and the errors.

    `relay: false` is an error only in new text, so that `yrnode apply --add-relay` needs no edit.
    """
    router = dict(document.data["router"])
    errors: tuple[str, ...] = ()
    if router.pop("relay", None) is False and not is_stored:
        errors = (document.format_problem(("router", "relay"), RELAY_IS_REQUIRED),)
    try:
        return build(replace(document, data={**document.data, "router": router})), errors
    except AboveLimit:
        raise
    except UsageError as error:
        return None, (*errors, *error.lines)
