"""A derived value is computed once for each object, and ends with it."""

import weakref

from yrnode.config.group import Group
from yrnode.model.derived import derive_once


@derive_once
def list_nodes(group: Group, least: int) -> set[str]:
    return {node for node, count in group.ranks.items() if count >= least}


def test_a_changed_copy_and_other_arguments_have_their_own_results() -> None:
    group = Group(ranks={"a": 1, "b": 2}, model="m")
    assert list_nodes(group, 1) is list_nodes(group, 1)
    assert list_nodes(group, 2) == {"b"}
    assert list_nodes(group.model_copy(update={"ranks": {"c": 1}}), 1) == {"c"}


def test_a_result_is_freed_with_its_object() -> None:
    group = Group(ranks={"a": 1}, model="m")
    result = weakref.ref(list_nodes(group, 1))
    assert result() == {"a"}
    del group
    assert result() is None
