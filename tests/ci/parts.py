"""Which part of CI runs a test. Its marks and its folder decide, so a new file needs no entry here."""

import os
import zlib
from dataclasses import dataclass

CORE = "core"
ROTATION = ("incidents", "changes", "health", "lab", "stacks-1", "stacks-2", "versions", "first-day")
"""CI runs one of these after the core. A part joins once it has passed twice in a fresh clone."""
KINDS = ("ascend", "vllm", "slow", "long")
"""A test is of the first kind that it is marked with, and else fast."""
RELEASES = os.environ.get("YRNODE_ASCEND_RELEASES", "0.18.0 0.23.0.post1 0.26.0rc1 0.35.0rc1").split()
"""Of vllm-ascend, oldest first."""
NEWEST = RELEASES[-1]
# Earlier releases have no store for the datasystem, and later ones need a datasystem that has no wheel.
WITH_STORE = ("0.23.0.post1", "0.26.0rc1")


@dataclass(frozen=True)
class Traits:
    """Of a test. `path` begins below tests/. `release` is that of vllm-ascend."""

    path: str
    marks: frozenset
    release: str

    @property
    def kind(self):
        return next((kind for kind in KINDS if kind in self.marks), "fast")


@dataclass(frozen=True)
class Run:
    """One run of pytest, by the Makefile's `target`. `jobs` files run at once."""

    part: str
    kind: str
    target: str
    jobs: int = 1
    mark: str = ""
    folders: tuple = ("",)
    release: str = NEWEST
    share: tuple = (0, 1)

    def takes(self, test):
        return (
            (test.kind, test.release) == (self.kind, self.release)
            and (not self.mark or self.mark in test.marks)
            and self.has_file(test.path)
        )

    def has_file(self, path):
        number, shares = self.share
        return path.startswith(self.folders) and zlib.crc32(path.encode()) % shares == number


def divide(name, shares, kind, target, jobs=1):
    """Share out the files by their names, so that a new one moves no other."""
    return [Run(f"{name}-{n + 1}", kind, target, jobs, share=(n, shares)) for n in range(shares)]


# A stack of one node uses about half a core, and one of three nodes a whole one.
RUNS = (
    Run(CORE, "fast", "unit", 4),
    Run(CORE, "long", "test-browser", 2, mark="core"),
    Run(CORE, "ascend", "test-ascend", mark="core"),
    Run("incidents", "long", "test-long", 2, folders=("incidents/",)),
    Run("incidents", "long", "test-long", 2, folders=("simulation/",)),
    Run("changes", "long", "test-long", 2, folders=("node/revisions/", "upgrade/", "compat/", "interface/")),
    Run("health", "long", "test-long", 3, folders=("health/", "systemd/", "node/container/", "extras/", "docs/")),
    Run("first-day", "long", "test-long", folders=("deploy/",)),
    Run("lab", "ascend", "test-ascend", 2, mark="ci"),
    Run("lab", "ascend", "test-ascend", mark="ci_store", release=WITH_STORE[-1]),
    Run("lab", "vllm", "test-vllm", mark="ci"),
    *divide("stacks", 3, "long", "test-long", 3),
    Run("versions", "slow", "test-versions", folders=("versions/",)),
    Run("simulations", "slow", "test-slow", 2, folders=("simulation/",)),
    *divide("slow", 3, "slow", "test-slow", 3),
    *divide("vllm", 2, "vllm", "test-vllm", 2),
    *(Run(f"ascend-{release}", "ascend", "test-ascend", 2, release=release) for release in RELEASES),
)
"""A test belongs to the first one that takes it."""
PARTS = tuple(dict.fromkeys(run.part for run in RUNS))


def find_run(test):
    """Return its index in RUNS, or None."""
    return next((index for index, run in enumerate(RUNS) if run.takes(test)), None)
