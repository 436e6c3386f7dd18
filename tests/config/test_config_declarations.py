"""Each key declares its first version, and a later key changes a digest only when a file uses it."""

from typing import Annotated

import pytest
from pydantic import Field

from tests.interface.surface_lines import SURFACES, describe_file_schema, read_surface
from tests.support.releases import VERSION_0_6_0, VERSIONS
from yrnode import __version__
from yrnode.config.cluster import Cluster
from yrnode.config.declarations import AddedIn, copy_current_keys, dump_for_digest, list_declarations
from yrnode.config.fields import Duration, Model
from yrnode.model import versions
from yrnode.model.revision import Effect

CONSTANTS = {value: name for name, value in vars(versions).items() if name.endswith("_VERSION")}


def find_declared_version(key, value):
    """The latest one of the key, of its value, and of the keys above it."""
    model, found = Cluster, [versions.FIRST_VERSION]
    for name in key.replace(".*", "").split("."):
        declared = next((each for each in list_declarations(model) if each.name == name), None)
        if declared:
            found += [added.version for added in declared.additions if added.value in (None, value)]
            model = declared.model
    return max(found, key=versions.parse_version)


def test_each_key_and_value_declares_the_first_version_that_has_it():
    releases = VERSIONS | {VERSION_0_6_0: "0.6.0"}
    released = {version: read_surface(SURFACES / f"{commit}.txt") for commit, version in releases.items()}
    for line in sorted(describe_file_schema(Cluster.model_json_schema())):
        key, _, value = line.removeprefix("file ").partition("=")
        first = next((version for version, lines in released.items() if line in lines), __version__)
        if find_declared_version(key, value) != first:
            mark = f'AddedIn({CONSTANTS[first]}, "{value}")' if value else f"AddedIn({CONSTANTS[first]})"
            advice = f"write its whole type as Annotated[TYPE, {mark}], with an Effect unless it needs a rollout"
            pytest.fail(f"{line.removeprefix('file ')} is new in {first}: {advice}", False)


class Part(Model):
    old: int = 1
    later: Annotated[Duration, AddedIn(versions.THIRD_VERSION)] = Field(default="30s", validate_default=True)
    live: Annotated[int, Effect.NOW] = 1
    custom: Annotated[int, Effect.CUSTOM] = 1


class Whole(Model):
    parts: dict[str, Part]


@pytest.mark.parametrize(
    ("written", "added"),
    [({}, {}), ({"later": "30000ms"}, {}), ({"live": 2, "custom": 2}, {}), ({"later": "5s"}, {"later": "5s"})],
)
def test_a_digest_has_a_later_key_only_with_another_value_than_its_default(written, added):
    assert dump_for_digest(Whole(parts={"a": Part(**written)})) == {"parts": {"a": {"old": 1, **added}}}


def test_an_earlier_revision_gets_a_live_key_at_any_depth():
    earlier = Whole(parts={"a": Part(), "removed": Part()})
    current = Whole(parts={"a": Part(old=2, live=2, custom=2), "added": Part()})
    assert copy_current_keys(earlier, current) == Whole(parts={"a": Part(live=2), "removed": Part()})
