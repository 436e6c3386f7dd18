"""The packaged alerts and dashboard are valid and complete, and their rule tests pass."""

import json
import re
import subprocess
from pathlib import Path

import pytest

from tests.support.prometheus import (
    ALERTS_TEST,
    DASHBOARD,
    PROMTOOL,
    SCRAPE,
    alerts,
    expressions,
    load,
    needs_promtool,
    unknown,
)
from tests.support.waiting import scale
from yrnode.model.cause import COUNTED_REASONS, HOST_PROBLEMS, Reason

PAGE = """# TYPE yrnode_peer_up gauge
# TYPE yrnode_etcd_available gauge
yrnode_etcd_available{node="n0"} 1
# TYPE yrnode_restarts_total counter
yrnode_restarts_total{node="n0",reason="hung"} 0
# TYPE yrnode_reconcile_seconds histogram
"""


def run_promtool(*args):
    return subprocess.run([PROMTOOL, *args], capture_output=True, text=True, timeout=scale(300), check=False)


@needs_promtool
@pytest.mark.long
@pytest.mark.timeout(320)
def test_the_rule_tests_pass():
    done = run_promtool("test", "rules", str(ALERTS_TEST))
    assert done.returncode == 0, done.stdout + done.stderr


@needs_promtool
def test_an_outage_fires_an_alert_within_two_minutes():
    file = Path(__file__).with_name("outage_alerts_test.yaml")
    assert set(load(SCRAPE)["global"].values()) == {load(file)["evaluation_interval"]}
    done = run_promtool("test", "rules", str(file))
    assert done.returncode == 0, done.stdout + done.stderr


@needs_promtool
def test_the_example_configuration_loads_the_alerts():
    done = run_promtool("check", "config", str(SCRAPE))
    assert done.returncode == 0, done.stdout + done.stderr
    assert f"{len(alerts())} rules found" in done.stdout


def test_every_alert_fires_in_a_rule_test():
    fired = set()
    for test in load(ALERTS_TEST)["tests"]:
        fired |= {t["alertname"] for t in test.get("alert_rule_test", ()) if t.get("exp_alerts")}
        labels = [s["labels"] for t in test.get("promql_expr_test", ()) for s in t["exp_samples"]]
        fired |= {name for name in alerts() for text in labels if f'"{name}"' in text}
    assert fired == set(alerts())


@pytest.mark.parametrize("name", alerts())
def test_an_alert_names_its_subject_and_its_section_of_the_runbook(name):
    rule = alerts()[name]
    annotations = rule["annotations"]
    assert name.startswith("Yrnode")
    assert rule["labels"]["severity"] in ("critical", "warning")
    assert annotations["runbook"] == f"docs/runbook.md#{name.lower()}"
    assert set(annotations) == {"summary", "description", "runbook"}
    subjects = (
        "$labels.node",
        "$labels.group",
        "$labels.peer",
        "$labels.instance",
        "$labels.incident",
        "$labels.target",
    )
    is_cluster_wide = name.removeprefix("Yrnode") in (
        "NotScraped",
        "NotServing",
        "Reduced",
        "PausedForLong",
        "WrongAnswers",
        "VirtualIP",
        "DeployUnfinished",
        "NotificationFails",
        "NoSpare",
    )
    assert is_cluster_wide or any(s in annotations["summary"] + annotations["description"] for s in subjects)


def list_reasons(expression):
    return {name for names in re.findall(r'\b(?:reason|kind)[=!~]+"(.*?)"', expression) for name in names.split("|")}


def test_the_reasons_in_expressions_exist():
    assert list_reasons(" ".join(expressions())) <= {reason.value for reason in Reason}


def test_every_problem_of_the_host_that_holds_a_start_has_an_alert():
    assert list_reasons(alerts()["YrnodeComponentHeld"]["expr"]) == {reason.value for reason in HOST_PROBLEMS}


def test_only_failures_of_the_component_itself_count_as_restarts():
    others = {
        Reason.CONFIGURATION,
        Reason.DATA_CORRUPTED,
        Reason.ETCD_MEMBERSHIP,
        Reason.RING_LOST,
        Reason.WRONG_DATASYSTEM,
    }
    assert list_reasons(alerts()["YrnodeRestartsOften"]["expr"]) == {r.value for r in COUNTED_REASONS - others}


def test_the_dashboard_has_an_expression_in_every_panel():
    dashboard = json.loads(DASHBOARD.read_text())
    panels = [p for p in dashboard["panels"] if p["type"] != "row"]
    assert len({p["id"] for p in dashboard["panels"]}) == len(dashboard["panels"])
    assert all(t["expr"] for p in panels for t in p["targets"])
    assert all(p["gridPos"]["x"] + p["gridPos"]["w"] <= 24 for p in panels)
    assert len(expressions()) > len(alerts()) + len(panels)


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ("yrnode_peer_up == 0", []),
        ('yrnode_etcd_available{node=~"$node"} == 0', []),
        ('increase(yrnode_restarts_total{reason!~"a|b"}[1h])', []),
        ("rate(yrnode_reconcile_seconds_bucket[5m])", []),
        ("yrnode_restarts", ["yrnode_restarts"]),
        ("yrnode_reconcile_seconds", ["yrnode_reconcile_seconds"]),
        ('yrnode_etcd_available{reason="x"}', ["yrnode_etcd_available{reason}"]),
    ],
)
def test_unknown_metrics_and_labels_of_an_expression_are_found(expression, expected):
    assert unknown(expression, PAGE) == expected
