"""A key declares when it takes effect, and only a key that needs a rollout changes a digest."""

from typing import Annotated

import pytest
from pydantic import Field

from yrnode.config.declarations import copy_current_keys, dump_for_digest
from yrnode.config.fields import Duration, Model
from yrnode.model.revision import Effect


class Part(Model):
    old: int = 1
    wait: Duration = Field(default="30s", validate_default=True)
    live: Annotated[int, Effect.NOW] = 1
    custom: Annotated[int, Effect.CUSTOM] = 1


class Whole(Model):
    parts: dict[str, Part]


@pytest.mark.parametrize(
    ("written", "is_equal"), [({"wait": "30000ms"}, True), ({"live": 2, "custom": 2}, True), ({"wait": "5s"}, False)]
)
def test_a_digest_changes_only_with_a_value_that_needs_a_rollout(written, is_equal):
    default, found = (dump_for_digest(Whole(parts={"a": Part(**values)})) for values in ({}, written))
    assert (found == default) == is_equal


def test_an_earlier_revision_gets_a_live_key_at_any_depth():
    earlier = Whole(parts={"a": Part(), "removed": Part()})
    current = Whole(parts={"a": Part(old=2, live=2, custom=2), "added": Part()})
    assert copy_current_keys(earlier, current) == Whole(parts={"a": Part(live=2), "removed": Part()})
