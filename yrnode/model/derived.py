"""Derive a value from a snapshot or a part of the cluster file only once.

Many values depend on all nodes or all groups, and are needed for each of them.
"""

import functools
import weakref
from collections.abc import Callable
from typing import Any, TypeVar, cast

F = TypeVar("F", bound=Callable[..., Any])


def derive_once(derive: F) -> F:
    """Keep the results as long as the first argument exists, which cannot be changed. Further ones must be hashable.

    Callers share a result, so they must not change it. It must not refer to that argument, which would then never be
    freed. `cached_property` does not do: `model_copy` would pass its value on to the changed copy.
    """
    by_part: dict[int, tuple[object, dict[object, object]]] = {}

    @functools.wraps(derive)
    def get_result(part: object, *args: object) -> object:
        key = id(part)
        if key not in by_part:
            by_part[key] = weakref.ref(part, lambda _: by_part.pop(key, None)), {}
        results = by_part[key][1]
        if args not in results:
            results[args] = derive(part, *args)
        return results[args]

    return cast(F, get_result)
