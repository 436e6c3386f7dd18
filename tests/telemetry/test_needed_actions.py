"""Whatever needs an operator fires exactly one alert, from the advice table through the real metrics to promtool."""

import json
import subprocess
from dataclasses import replace

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.api.incident_states import PORT_IN_USE, create_restart
from tests.node.incidents.test_host_watch import EXPIRING, WatchedHost
from tests.policy.incident_snapshots import add_health, cluster
from tests.programs.preflight.contexts import create_context
from tests.support.npu_tables import create_driver_report
from tests.support.prometheus import ALERTS, PROMTOOL, alerts, needs_promtool
from tests.support.waiting import scale
from yrnode.explain.incidents.advice import ADVICE
from yrnode.model.cause import Cause, Reason
from yrnode.model.incident import NodeTime, Problem
from yrnode.node.runner import host_watch
from yrnode.programs.vllm.preflight.npus import check_npus
from yrnode.telemetry.metrics import Metrics
from yrnode.telemetry.needed_actions import EXPIRY_ALERT, SPECIFIC_ALERTS

GENERAL = "YrnodeActionNeeded"
MINUTES = 62
"""Longer than the delay of each specific alert."""
UP = 'up{job="yrnode", node="n0"}'
NEEDING_ACTION = [reason for reason, advice in ADVICE.items() if advice.action_needed]


def scrape(snapshot):
    """Return the gauges that the rules read, by series."""
    read = " ".join(rule["expr"] for rule in alerts().values())
    families = text_string_to_metric_families(Metrics("n0", "1.0.0", lambda: snapshot).render().decode())
    samples = (s for family in families if family.type == "gauge" and family.name in read for s in family.samples)
    return {UP: 1} | {f"{sample.name}{format_labels(sample.labels)}": sample.value for sample in samples}


def format_labels(labels):
    return "{" + ", ".join(f"{name}={json.dumps(value)}" for name, value in labels.items() if value) + "}"


def create_test(name, series, *expected, minutes=MINUTES):
    """`expected`: the labels of all alerts that have fired by then."""
    query = 'count by (alertname, incident, kind, problem_node) (count_over_time(ALERTS{alertstate="firing"}[2h]))'
    samples = [{"labels": format_labels(labels), "value": 1} for labels in expected]
    return {
        "name": name,
        "interval": "1m",
        "input_series": [{"series": key, "values": f"{value:g}x{minutes}"} for key, value in series.items()],
        "promql_expr_test": [{"expr": query, "eval_time": f"{minutes}m", "exp_samples": samples}],
    }


def run_rule_tests(directory, *tests):
    file = directory / "tests.yaml"
    file.write_text(json.dumps({"rule_files": [str(ALERTS)], "evaluation_interval": "1m", "tests": tests}))
    argv = [PROMTOOL, "test", "rules", file]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=scale(300), check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def scrape_problem(reason):
    problem = Problem(Cause(reason, "is odd", node="n1"), NodeTime("n1", 88.0))
    return scrape(add_health(cluster(), "n1", problems=(problem,)))


def expect_general(reason, node):
    return {"alertname": GENERAL, "kind": reason.value, "problem_node": node}


@needs_promtool
@pytest.mark.long
@pytest.mark.timeout(320)
def test_a_problem_fires_one_alert_exactly_if_its_advice_needs_an_operator(tmp_path):
    tests = []
    for reason in NEEDING_ACTION:
        specific = SPECIFIC_ALERTS.get(reason)
        # The other specific alerts read metrics that only the real fault sets, so the general one stands in.
        if specific and "yrnode_problems" in alerts()[specific]["expr"]:
            tests.append(create_test(reason.value, scrape_problem(reason), {"alertname": specific}))
        else:
            tests.append(create_test(reason.value, scrape_problem(reason), expect_general(reason, "n1"), minutes=2))
    harmless = [scrape_problem(reason) for reason in ADVICE if reason not in NEEDING_ACTION]
    tests.append(create_test("no action", {key: value for each in harmless for key, value in each.items()}))
    run_rule_tests(tmp_path, *tests)


async def scrape_host(context, check, monkeypatch):
    monkeypatch.setattr(host_watch, "list_checks", lambda _: [("check", check)])
    host = WatchedHost(context)
    await host.check([], [])
    return scrape(cluster(problems=host.state.problems))


@needs_promtool
async def test_an_npu_that_is_critical_since_the_start_of_the_daemon_fires_an_alert(tmp_path, monkeypatch):
    context = replace(create_context(tmp_path), driver=create_driver_report(4, critical=[1]))
    series = await scrape_host(context, check_npus, monkeypatch)
    run_rule_tests(tmp_path, create_test("NPU", series, expect_general(Reason.HOST_CHANGED, "n0"), minutes=2))


@needs_promtool
async def test_a_fault_with_an_alert_does_not_fire_a_second_one(tmp_path, monkeypatch):
    expiring = await scrape_host(create_context(tmp_path), lambda _: EXPIRING, monkeypatch)
    expiring['yrnode_certificate_expiry_timestamp_seconds{node="n0", file="node.crt"}'] = 86400
    absent = scrape_problem(Reason.DAEMON_ABSENT) | {'up{job="yrnode", node="n1"}': 0}
    blocked = scrape(create_restart(obstacle=PORT_IN_USE))
    blocked = {key: value for key, value in blocked.items() if key == UP or "action_needed" in key}
    run_rule_tests(
        tmp_path,
        create_test("certificate", expiring, {"alertname": EXPIRY_ALERT}),
        create_test("absent node", absent, {"alertname": "YrnodeDown"}, minutes=3),
        create_test("obstacle", blocked, {"alertname": GENERAL, "incident": "serve/2"}, minutes=3),
    )


def test_the_specific_alerts_exist_and_are_evaluated_first():
    assert {*SPECIFIC_ALERTS.values(), EXPIRY_ALERT} <= set(list(alerts())[: list(alerts()).index(GENERAL)])
    assert SPECIFIC_ALERTS.keys() <= set(NEEDING_ACTION)
