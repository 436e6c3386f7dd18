"""What a key of the cluster file declares at its field: its first version, and when a change takes effect.

    notify: Annotated[Notify | None, AddedIn(SECOND_VERSION), Effect.NOW] = None

Without these marks, a key is as old as its mapping, and takes effect with it. At the top, that is with a rollout.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeVar, get_args

from pydantic import TypeAdapter

from yrnode.config.fields import Model
from yrnode.model.revision import Effect

M = TypeVar("M", bound=Model)


@dataclass(frozen=True)
class AddedIn:
    """The first version that accepts the key, or only this `value` of it."""

    version: str
    value: str | None = None


@dataclass(frozen=True)
class Declaration:
    name: str
    additions: tuple[AddedIn, ...]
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
        additions = tuple(mark for mark in field.metadata if isinstance(mark, AddedIn))
        effect = next((mark for mark in field.metadata if isinstance(mark, Effect)), None)
        found.append(Declaration(name, additions, effect, _find_model(field.annotation)))
    return tuple(each for each in found if each.additions or each.effect or each.model)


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


def dump_for_digest(part: Model, *, keep: Effect | None = None) -> dict[str, Any]:
    """Return the keys that take effect with a rollout, and those with the effect `keep`.

    A later key is left out while it has its default, so the digest stays the one that earlier versions compute.
    """
    values = part.model_dump(mode="json")
    for key in reversed(list(walk_keys(part))):
        *parents, name = key.path
        is_later = any(added.value is None for added in key.declared.additions)
        is_unused = is_later and key.value == _get_default(type(key.part), name)
        if is_unused or key.declared.effect not in (None, keep):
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


@functools.cache
def _get_default(model: type[Model], name: str) -> Any:
    """Return the key's default. A default such as "30s" is converted like a value of the file."""
    field = model.model_fields[name]
    if not field.validate_default:
        return field.default
    return TypeAdapter(field.rebuild_annotation()).validate_python(field.default)
