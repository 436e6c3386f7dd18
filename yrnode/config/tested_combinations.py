"""The ways of moving KV blocks in which a failure is known to be noticed, because a test in the lab injects one.

A release between two tested ones counts too. `check`, `init` and `import` warn of every other combination.
docs/reference/ranks.md shows the table.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from enum import Enum

DATASYSTEM = "yuanrong"
STORE_CONNECTOR = "AscendStoreConnector"
_SERIES = re.compile(r"(\d{1,9})\.(\d{1,9})", re.ASCII)
_PLACEHOLDER_SERIES = (0, 1)
"""A build from source without its tags has a version such as 0.0.0 or 0.1.dev1."""


class Trait(Enum):
    """How a rank differs from one that generates text with one kind of attention, and loads blocks synchronously."""

    HYBRID_MODEL = "with a hybrid model"
    POOLING_MODEL = "with a pooling model (embedding, reranking)"
    C8_CACHE = "with a C8 KV cache"
    PIPELINE = "with pipeline parallelism"
    ASYNC = "with load_async"
    ASYNC_IN_STAGE = "with load_async in prefill or decode"
    LAYERWISE = "with use_layerwise"
    RECOMPUTE = "with kv_load_failure_policy: recompute"
    """Only of a transfer: with a store, the cache plug-in fails the requests of a failed load under any policy."""


@dataclass(frozen=True)
class Combination:
    """One connector of a rank. `store`: its backend, if it has one. `release`: of vllm-ascend, or empty."""

    connector: str
    store: str = ""
    traits: frozenset[Trait] = frozenset()
    release: str = ""


@dataclass(frozen=True)
class TableRow:
    """A combination of connector and store that has been tested.

    `releases`: in ascending order, without their patch level.
    `test`: its ID below tests/ascend/, without the release.
    """

    connector: str
    store: str
    traits: Collection[Trait]
    releases: Sequence[str]
    test: str


_LOADS = "test_failed_loads.py::test_through_the_relay_seeded_faults_cause_no_wrong_and_no_failed_response"
_ASYNC_LOADS = "test_async_loads.py::test_a_failed_load_fails_only_its_request"
_HYBRID_LOADS = "test_hidden_loads.py::test_a_failed_load_of_a_hybrid_model_gives_no_wrong_response"
_POOL_LOADS = "test_pool_loads.py::test_a_failed_load_gives_no_wrong_response_and_no_restart"
_TRANSFERS = "test_failed_transfers.py::test_a_failed_transfer_gives_no_wrong_response"
_V1, _V2, _HYBRID = "MooncakeConnectorV1", "MooncakeConnectorV2", "MooncakeHybridConnector"
_SINCE_0_23 = ("0.23", "0.26", "0.30", "0.35")

TABLE = (
    TableRow(STORE_CONNECTOR, DATASYSTEM, [], _SINCE_0_23, _LOADS),
    TableRow(STORE_CONNECTOR, DATASYSTEM, [Trait.ASYNC], _SINCE_0_23, f"{_ASYNC_LOADS}[breaker]"),
    TableRow(STORE_CONNECTOR, DATASYSTEM, [Trait.HYBRID_MODEL], _SINCE_0_23, _HYBRID_LOADS),
    TableRow(STORE_CONNECTOR, "mooncake", [], ["0.18", *_SINCE_0_23], f"{_POOL_LOADS}[mooncake]"),
    TableRow(STORE_CONNECTOR, "mooncake", [Trait.HYBRID_MODEL], _SINCE_0_23, f"{_POOL_LOADS}[mooncake-hybrid]"),
    TableRow(STORE_CONNECTOR, "mooncake", [Trait.ASYNC], ["0.18", *_SINCE_0_23], f"{_POOL_LOADS}[mooncake-async]"),
    TableRow(_V1, "", [], ["0.18", *_SINCE_0_23], f"{_TRANSFERS}[{_V1}-glm5]"),
    TableRow(_V1, "", [Trait.HYBRID_MODEL], _SINCE_0_23, f"{_TRANSFERS}[{_V1}-hybrid]"),
    TableRow(_HYBRID, "", [], _SINCE_0_23, f"{_TRANSFERS}[{_HYBRID}-glm5]"),
    TableRow(_HYBRID, "", [Trait.HYBRID_MODEL], _SINCE_0_23, f"{_TRANSFERS}[{_HYBRID}-hybrid]"),
    TableRow(_V2, "", [], ["0.30", "0.35"], f"{_TRANSFERS}[{_V2}-glm5]"),
    TableRow(_V2, "", [Trait.HYBRID_MODEL], ["0.30", "0.35"], f"{_TRANSFERS}[{_V2}-hybrid]"),
)
"""No row has `recompute`: one of its faults is in the model runner, which the lab only imitates.

No row has memcache, whose client the lab only imitates too.
"""


@dataclass(frozen=True)
class Gap:
    """What keeps a combination out of the table. With neither traits nor releases, the table lacks its connector."""

    combination: Combination
    traits: tuple[Trait, ...] = ()
    """The traits without which it would be in the table."""
    releases: tuple[str, ...] = ()
    """The tested ones, if its own is earlier or later than all of them."""

    @property
    def is_only_later_release(self) -> bool:
        """Whether it has passed its test on an earlier release."""
        own = parse_series(self.combination.release)
        return not self.traits and any(parse_series(release) < own for release in self.releases)


def parse_series(release: str) -> tuple[int, ...]:
    """Return the first two numbers of a release, or nothing if it is not known."""
    found = _SERIES.match(release)
    series = tuple(map(int, found.groups())) if found else ()
    return series if series > _PLACEHOLDER_SERIES else ()


def is_in_range(release: str, first: str, last: str) -> bool:
    """Return whether the release belongs to one of the two series, or to one between them."""
    return parse_series(first) <= parse_series(release) <= parse_series(last)


def has_lab(release: str) -> bool:
    """Return whether a test of the table has run on this series itself."""
    return any(parse_series(release) in map(parse_series, row.releases) for row in TABLE)


def find_gap(combination: Combination) -> Gap | None:
    """Return None if the table has the combination. If its release is not known, any release counts."""
    rows = [
        row
        for row in TABLE
        if (row.connector, row.store) == (combination.connector, combination.store)
        and combination.traits.issuperset(row.traits)
    ]
    if not rows:
        return Gap(combination)
    release = combination.release
    on_release = [
        row for row in rows if not parse_series(release) or is_in_range(release, row.releases[0], row.releases[-1])
    ]
    # Of two rows that are equally near, the one that keeps the model leaves a setting to change.
    nearest = max(on_release or rows, key=lambda row: (len(row.traits), Trait.HYBRID_MODEL in row.traits))
    traits = tuple(trait for trait in Trait if trait in combination.traits and trait not in nearest.traits)
    if not on_release:
        return Gap(combination, traits, tuple(nearest.releases))
    return Gap(combination, traits) if traits else None
