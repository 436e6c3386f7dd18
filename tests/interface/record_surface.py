"""Add to the recorded surface of this version, or record that of an earlier release by running it.

python -m tests.interface.record_surface [COMMIT]
"""

import json
import subprocess
import sys
from pathlib import Path

from tests.interface.event_reasons import describe_event_reasons
from tests.interface.real_answers import Scenario
from tests.interface.surface_lines import (
    SURFACES,
    add_to_surface,
    describe_file_schema,
    describe_json,
    describe_metrics,
)
from tests.support.releases import FORMAT_1, build_release


def describe_program(bin_dir):
    """The part of a surface that needs no daemon."""
    script = Path(__file__).with_name("describe_program.py")
    lines = subprocess.check_output([bin_dir / "python", script], text=True).splitlines()
    schema = json.loads(subprocess.check_output([bin_dir / "yrnode", "check", "--schema"]))
    return {*lines, *describe_file_schema(schema)}


def describe_scenario(scenario):
    lines = scenario.used.union(*map(describe_metrics, scenario.metrics))
    for subject, answers in scenario.answers.items():
        lines.update(*(describe_json(subject, value) for _, value in answers))
    for _, status in scenario.answers["status"]:
        for name, component in status["components"].items():
            lines.update(f"check {name.partition('/')[0]}.{check}" for check in component["checks"])
    # 1140e47 has no list of its events.
    lines.update(f"event what={event['what']}" for _, event in scenario.answers["events"] if "what" in event)
    return lines


def describe_release(commit):
    bin_dir = build_release(commit)
    lines = describe_program(bin_dir)
    if commit != FORMAT_1:
        lines |= describe_event_reasons(bin_dir.parent / "source/yrnode")
    fake_vllm = "yrnode.demo.engine" if commit == FORMAT_1 else "yrnode.fake_vllm"
    return lines | describe_scenario(Scenario(bin_dir, lines, fake_vllm).run())


if __name__ == "__main__":
    if sys.argv[1:]:
        add_to_surface(SURFACES / f"{sys.argv[1]}.txt", describe_release(sys.argv[1]))
    else:
        from tests.interface.present_surface import PRESENT, describe_present

        add_to_surface(PRESENT, describe_present())
