"""Nothing that a release has offered to programs is gone. `surfaces/` has a record of each."""

import os
import shutil
import subprocess
import sys

import pytest

from tests.interface.present_surface import PRESENT, describe_present
from tests.interface.surface_lines import SURFACES, list_missing, read_surface
from tests.support.pages import ROOT
from tests.support.releases import FORMAT_1, FORMAT_2

RENAMED_REASONS = "check clock damaged gone hang member memory proven residue store worker"
LOST = {FORMAT_1: {f"reason {name}" for name in RENAMED_REASONS.split()}}
"""The only exception, because `reason` cannot have two values. `stop all` and the label `tier` have changed too, but
only in their meaning, which no line records. docs/deprecated.md lists all this."""


@pytest.fixture(scope="module")
def present():
    return describe_present()


@pytest.mark.parametrize("release", sorted({FORMAT_1, FORMAT_2, *(file.stem for file in SURFACES.iterdir())}))
def test_nothing_is_gone(release, present):
    gone = set(list_missing(read_surface(SURFACES / f"{release}.txt"), present))
    lost = LOST.get(release, set())
    if gone - lost:
        pytest.fail("\n".join(f"{release} had this, and it is gone: {line}" for line in sorted(gone - lost)), False)
    assert lost <= gone


def test_this_version_has_a_record():
    assert PRESENT.exists(), "run: make surface"


def test_every_metric_shows_its_labels(present):
    metrics = {line.split()[1] for line in present if line.startswith("metric ")}
    unsampled = {name for name in metrics if f"label {name} node" not in present}
    assert not unsampled, "the code no longer sets these, or full_scrape.py needs a state in which it does"


def test_an_addition_passes_and_another_type_does_not():
    recorded = {"json status .a number", "json status .b", "json status .c"}
    present = {"json status .a string", "json status .b object", "flag stop --new"}
    assert list_missing(recorded, present) == ["json status .a number", "json status .c"]


def test_the_guard_names_what_was_removed_from_the_source(tmp_path):
    shutil.copytree(ROOT / "yrnode", tmp_path / "yrnode")
    (tmp_path / "packaging").symlink_to(ROOT / "packaging")
    for file, text in (
        ("cli/render.py", 'parser.add_argument("--all"'),
        ("interface/cache.py", "age_s: "),
        ("telemetry/gauges.py", 'self.set("failed_tasks"'),
    ):
        path = tmp_path / "yrnode" / file
        path.write_text(path.read_text().replace(text, "pass  # "))
    code = "from tests.interface.present_surface import describe_present; print(*describe_present(), sep='\\n')"
    env = {**os.environ, "PYTHONPATH": f"{tmp_path}:{ROOT}"}
    lines = subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path, env=env, text=True).splitlines()
    gone = set(list_missing(read_surface(SURFACES / f"{FORMAT_2}.txt"), set(lines)))
    assert {"flag render --all", "json GET /cache .ranks.*.age_s number", "label yrnode_failed_tasks node"} <= gone
