"""When the change of a key of the cluster file takes effect, as its field declares it.

    notify: Annotated[Notify | None, Effect.NOW] = None

Without such a mark, a key takes effect with its mapping. At the top, that is with a rollout.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeVar, get_args

from yrnode.config.fields import Model
from yrnode.model.revision import Effect

M = TypeVar("M", bound=Model)


@dataclass(frozen=True)
class Declaration:
    name: str
    effect: Effect | None
    model: type[Model] | None
    """The model of the mapping below the key, or of each of those that it has by name."""


class Key(NamedTuple):
    """A declared key in one file. `part`: the mapping that has it."""

    path: tuple[str, ...]
    part: Model
    declared: Declaration

    @property
    def value(self) -> Any:
        return getattr(self.part, self.declared.name)


@functools.cache
def list_declarations(model: type[Model]) -> tuple[Declaration, ...]:
    """List the declarations of the keys that have a mark or further keys."""
    found = []
    for name, field in model.model_fields.items():
        effect = next((mark for mark in field.metadata if isinstance(mark, Effect)), None)
        found.append(Declaration(name, effect, _find_model(field.annotation)))
    return tuple(each for each in found if each.effect or each.model)


def walk_keys(part: Model, path: tuple[str, ...] = ()) -> Iterator[Key]:
    """Yield the declared keys at every depth, each before those below it."""
    for declared in list_declarations(type(part)):
        key = Key((*path, declared.name), part, declared)
        yield key
        if isinstance(key.value, Model):
            yield from walk_keys(key.value, key.path)
        elif declared.model and key.value:
            for name, item in key.value.items():
                yield from walk_keys(item, (*key.path, name))


def dump_for_digest(part: Model) -> dict[str, Any]:
    """Return the keys that take effect with a rollout."""
    values = part.model_dump(mode="json")
    for key in reversed(list(walk_keys(part))):
        *parents, name = key.path
        if key.declared.effect is not None:
            del functools.reduce(dict.__getitem__, parents, values)[name]
    return values


def copy_current_keys(part: M, current: M | None) -> M:
    """Return `part` with the values of `current` for the keys that all revisions share."""
    if current is None or current is part:
        return part
    update = {}
    for declared in list_declarations(type(part)):
        name = declared.name
        own, other = getattr(part, name), getattr(current, name)
        if declared.effect not in (None, Effect.CUSTOM):
            update[name] = other
        elif isinstance(own, Model):
            update[name] = copy_current_keys(own, other)
        elif declared.model and own:
            update[name] = {key: copy_current_keys(item, other.get(key)) for key, item in own.items()}
    return part.model_copy(update=update)


def _find_model(annotation: Any) -> type[Model] | None:
    if parts := get_args(annotation):
        return next(filter(None, map(_find_model, parts)), None)
    return annotation if isinstance(annotation, type) and issubclass(annotation, Model) else None
