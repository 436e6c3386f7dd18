"""The usage that 0.8.0 has stored or exported opens whole."""

import shutil
from pathlib import Path

import pytest

from yrnode.features.requests.node_usage import NodeUsage
from yrnode.features.requests.usage_database import FILE, open_database
from yrnode.features.requests.usage_export import merge_export
from yrnode.features.requests.usage_report import UsagePeriod, build_report
from yrnode.model.request_summary import ModelUsage

SAVED = Path(__file__).parent / "data/usage"


@pytest.mark.parametrize("is_export", [False, True])
def test_the_saved_usage_gives_the_same_report(tmp_path, is_export):
    if is_export:
        merge_export((SAVED / "export.jsonl").read_bytes(), tmp_path)
    else:
        shutil.copy(SAVED / FILE, tmp_path)
    with open_database(tmp_path) as database:
        database.check()
        report = build_report([NodeUsage(database.list_entries())], UsagePeriod(0.0, 2e9, 2e9))
    [key], [gap] = report.keys, report.gaps
    assert (key.key_name, key.models) == ("团队", [ModelUsage("glm5", 2, 3, 4, 5, {"prompt": 1, "completion": 1}, 6)])
    assert (gap.node, gap.since, gap.until, gap.lacks_tokens) == ("n0", 1772323260.5, 1772323270.0, True)
