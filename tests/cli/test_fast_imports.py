"""Dataclasses behave the same if their methods are compiled at the first use."""

from dataclasses import FrozenInstanceError, dataclass, field, replace

import pytest

from yrnode.cli.fast_imports import defer_dataclass_methods


@pytest.mark.parametrize("slots", [False, True])
def test_deferred_methods_behave_as_generated_ones(slots):
    with defer_dataclass_methods():

        @dataclass(frozen=True, order=True, slots=slots)
        class Point:
            """Without a docstring, `dataclass` itself would need `__init__`."""

            x: int
            tags: tuple = field(default_factory=tuple)

    class Corner(Point):
        def __init__(self):
            super().__init__(0)

    assert Corner().x == 0
    assert "__eq__" not in vars(Corner)
    assert repr(Point(1)).endswith("Point(x=1, tags=())")
    assert Point(1) == replace(Point(2), x=1) != Point(2)
    assert Point(1) < Point(2)
    assert len({Point(1), Point(1), Point(2)}) == 2
    with pytest.raises(FrozenInstanceError):
        Point(1).x = 2
    with pytest.raises(FrozenInstanceError):
        del Point(1).x
    with pytest.raises(TypeError, match=r"Point\.__init__\(\) missing"):
        Point()
