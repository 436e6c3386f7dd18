"""Nothing that a release has offered to programs is gone, and no metric has a new label. See `surfaces/`."""

import os
import re
import shutil
import subprocess
import sys

import pytest

from tests.interface.present_surface import PRESENT, describe_present
from tests.interface.surface_lines import BY_NAME, SURFACES, list_breaks, list_missing, read_surface
from tests.support.pages import ROOT
from tests.support.releases import FORMAT_1, FORMAT_2, VERSION_0_2_0, VERSIONS
from yrnode.model.event import EventType

RENAMED_REASONS = "check clock damaged gone hang member memory proven residue store worker"
WITH_TIER = "check_duration_seconds component_cause component_restarts_total component_state recovery_seconds"
OLD_WITH_TIER = "cache_meaning check_verdict component_up component_wanted residue_removed_total"
NEW_WITH_TIER = """cache_hit_ratio cache_tokens_total cache_use check_status component_ready component_should_run
    leftovers_removed_total start_phase_seconds start_weights_ratio"""
KNOWN_BREAKS = {
    # CHANGELOG.md lists these. `reason` cannot have two values.
    FORMAT_1: {
        *(f"gone: reason {name}" for name in RENAMED_REASONS.split()),
        *(f"new: label yrnode_{name} tier" for name in f"{WITH_TIER} {OLD_WITH_TIER}".split()),
        *(f"new: label yrnode_{name} cache" for name in ("cache_hit_ratio", "cache_tokens_total")),
        "new: label yrnode_cache_tokens_total result",
    },
    # CHANGELOG.md lists these.
    FORMAT_2: {
        *(f"new: label yrnode_{name} plane" for name in f"{WITH_TIER} {NEW_WITH_TIER}".split()),
        "new: label yrnode_cache_tokens_total what",
        *(f"gone: event type=revision-{name} reason=configuration" for name in ("current", "changed", "restored")),
        # This is no break: the only cause that it passed on had the reason `operator`, which the event still has.
        "gone: event type=request-accepted reason=*",
    },
}
"""Releases have made them, so they stay. A change of the meaning alone, as that of `stop all`, has no line."""


@pytest.fixture(scope="module")
def present():
    return describe_present()


@pytest.mark.parametrize("release", sorted({FORMAT_1, *VERSIONS, *(file.stem for file in SURFACES.iterdir())}))
def test_nothing_breaks(release, present):
    breaks = list_breaks(read_surface(SURFACES / f"{release}.txt"), present)
    known = KNOWN_BREAKS.get(release, set())
    if breaks - known:
        pytest.fail("\n".join(f"since {release}, this is {line}" for line in sorted(breaks - known)), False)
    assert known <= breaks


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


def test_the_guard_knows_every_object_whose_keys_are_names(present):
    """Otherwise it takes each name in a real answer for a key that is not described."""
    keys = {key for line in present if line.startswith("json ") for key in re.findall(r"(\w+)\.\*", line)}
    assert keys <= BY_NAME


def test_every_type_of_event_shows_its_reasons(present):
    found = {line.split()[1] for line in present if line.startswith("event type=") and " reason=" in line}
    unfound = {kind.value for kind in EventType if f"type={kind.value}" not in found}
    assert unfound == {"etcd-member-starting"}, "the code no longer emits these, or event_reasons.py does not see it"


@pytest.mark.parametrize(
    ("added", "removed", "breaks"),
    [
        ({"metric yrnode_new gauge", "label yrnode_new node", "event type=ready reason=start"}, set(), set()),
        ({"label yrnode_peer_up zone"}, set(), {"new: label yrnode_peer_up zone"}),
        (set(), {"event type=ready reason=ready"}, {"gone: event type=ready reason=ready"}),
    ],
)
def test_a_new_label_and_a_lost_reason_are_breaks(added, removed, breaks):
    recorded = read_surface(SURFACES / f"{VERSION_0_2_0}.txt")
    assert list_breaks(recorded, (recorded | added) - removed) == breaks


CHANGES = {
    "gone: flag render --all": ("cli/render.py", 'parser.add_argument("--all"', "pass  # "),
    "gone: json GET /cache .ranks.*.age_s number": ("interface/cache.py", "age_s: ", "pass  # "),
    "gone: label yrnode_failed_tasks node": ("telemetry/gauges.py", 'self.set("failed_tasks"', "pass  # "),
    "new: label yrnode_peer_up host": ("compat/deprecated/metrics.py", 'names.LABELS[""]', '{"host": "peer"}'),
    "gone: event type=ready reason=ready": ("policy/components/component.py", "Reason.READY", "Reason.START"),
    "gone: event type=version-reached reason=ready": ("policy/cluster/versions.py", "Reason.READY", "Reason.START"),
    "gone: event type=node-reachable reason=recovered": (
        "node/warning_events.py",
        "Reason.RECOVERED",
        "Reason.READY",
    ),
    "gone: event type=revision-changed reason=operator": (
        "node/coordination/group_coordinator.py",
        "Reason.CONFIGURATION if new.returned_from else Reason.OPERATOR",
        "Reason.OPERATOR if new.returned_from else Reason.CONFIGURATION",
    ),
    "gone: cause coupled": ("policy/group/coupling.py", "Reason.COUPLED", "Reason.GROUP"),
}
"""By the break that it causes: a file, a text in it, and its replacement."""


def test_the_guard_names_what_was_changed_in_the_source(tmp_path):
    shutil.copytree(ROOT / "yrnode", tmp_path / "yrnode")
    (tmp_path / "packaging").symlink_to(ROOT / "packaging")
    for name, old, new in CHANGES.values():
        file = tmp_path / "yrnode" / name
        file.write_text(file.read_text().replace(old, new))
    code = "from tests.interface.present_surface import describe_present; print(*describe_present(), sep='\\n')"
    env = {**os.environ, "PYTHONPATH": f"{tmp_path}:{ROOT}"}
    lines = subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path, env=env, text=True).splitlines()
    assert CHANGES.keys() <= list_breaks(read_surface(SURFACES / f"{VERSION_0_2_0}.txt"), set(lines))
