"""From the samples of engines to the figures of a cluster, and the targets for Prometheus."""

from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import pytest

from yrnode.api.scrape_targets import list_scrape_targets
from yrnode.api.traffic import build_history, build_traffic
from yrnode.cli.status_tables import format_tables, list_traffic_tables
from yrnode.config.load import parse_cluster_file
from yrnode.explain.status.traffic_history import TrafficHistory, TrafficSample
from yrnode.model.relay_losses import RequestGap
from yrnode.model.traffic import STEPS, ClientTraffic, Flow, NodeTraffic, RelayCounts, Traffic
from yrnode.programs.vllm.checks.engine_activity import EngineActivity
from yrnode.programs.vllm.checks.traffic_meter import TrafficMeter, parse_latencies
from yrnode.programs.vllm.client.engine_metrics import parse_engine_metrics

SPLIT = b"""
cluster: c
nodes: {a: {address: 192.0.2.1}, b: {address: 192.0.2.2, api: {listen: "0.0.0.0:8470"}}}
groups:
  p: {ranks: {a: 1}, model: m, port: 6600}
  d: {ranks: {b: 1}, model: m, port: 6700}
router: {nodes: [a, b], address: 192.0.2.9, kind: vllm-router, prefill: p, decode: d}
"""
CLUSTER = parse_cluster_file(SPLIT, "c.yaml", Path("/")).cluster
PREFILL = NodeTraffic({"p": Traffic(Flow(3, 3, first_tokens={"1.0": 2, "3.0": 1}), 1, 4, 0.9)}, {"p": ((3, 3, 0),)})
DECODE = NodeTraffic({"d": Traffic(Flow(1, 50, 0, 49, 0.98, {"0.2": 1}), 2, 0, 0.3)}, {"d": ((1, 50, 0),)})


@pytest.mark.parametrize(("small_requests", "includes_prefill"), [(0.5, True), (9, False)])
def test_the_requests_of_an_ordinary_model_wait_for_no_prefill(small_requests, includes_prefill):
    text = SPLIT.replace(b"vllm-router", b"relay, groups: [s]")
    text = text.replace(b"groups:\n", b"groups:\n  s: {ranks: {a: 1}, devices: {a: [1]}, model: small, port: 6800}\n")
    cluster = parse_cluster_file(text, "c.yaml", Path("/")).cluster
    small = NodeTraffic({"s": Traffic(Flow(small_requests, first_tokens={"0.2": small_requests}), 0, 0, 0.0)}, {})
    traffic = build_traffic(cluster, {"a": PREFILL, "b": DECODE, "c": small})
    assert (traffic["total"]["first_token_s"] > 0.2) == includes_prefill
    assert traffic["endpoints"] == [{"url": "http://192.0.2.9:8000/v1", "models": ["m", "small"]}]


def write_page(tests, clients, probes):
    """A test has one token at once. A client has ten, and waits for the first one between 1 and 3 s."""
    return f"""vllm:num_requests_running{{engine="0"}} 0
vllm:generation_tokens_total{{engine="0"}} {tests + 10 * (clients + probes)}
vllm:prompt_tokens_total{{engine="0"}} {1500 * clients}
vllm:request_success_total{{engine="0",finished_reason="length"}} {tests + clients + probes}
vllm:request_params_max_tokens_bucket{{engine="0",le="1.0"}} {tests}
vllm:request_params_max_tokens_bucket{{engine="0",le="10.0"}} {tests + clients + probes}
vllm:time_to_first_token_seconds_bucket{{engine="0",le="1.0"}} {tests + probes}
vllm:time_to_first_token_seconds_bucket{{engine="0",le="3.0"}} {tests + clients + probes}
vllm:time_to_first_token_seconds_bucket{{engine="0",le="+Inf"}} {tests + clients + probes}
""".encode()


def measure(clients, short_requests, routers, is_sent_twice=False):
    """Each period of the router has a canary, a probe with ten tokens, and so many other requests."""
    activity, meter, history = EngineActivity(), TrafficMeter(), TrafficHistory()
    ledger = activity.tests.ledger
    ledger.router.set_rate(routers, 10)
    for period in range(20):
        page = write_page((1 + short_requests) * period, clients * period, probes=period)
        for tokens in (1, 10) if period else ():
            with ledger.count(tokens) as entry:
                entry.record_response(200, tokens)
        ledger.begin_sample()
        activity.record_sample(parse_engine_metrics(page), 10 * period)
        if sample := meter.measure(activity, *parse_latencies(page, ()), 10 * period, is_sent_twice=is_sent_twice):
            history.add_sample("g", "rank/g/0", sample)
    return history.build_report(190).groups["g"].rates


@pytest.mark.parametrize("routers", [0, 1, 3])
@pytest.mark.parametrize("clients", [0, 1, 50])
def test_the_tests_of_ranks_and_routers_are_subtracted(clients, routers):
    rates = measure(clients, routers, routers)
    assert (rates.requests, rates.tokens) == pytest.approx((clients / 10, clients))
    assert rates.estimate_first_token_s() == (2 if clients else None)


def test_the_tokens_of_prompts_are_counted():
    assert measure(20, short_requests=0, routers=0).prompt_tokens == pytest.approx(2 * 1500)


def test_requests_for_one_token_count_beyond_the_rate_of_the_routers():
    assert measure(0, short_requests=21, routers=1).requests == pytest.approx(2)


def test_a_request_that_the_sample_proxy_sends_to_replicas_twice_counts_once():
    assert measure(20, short_requests=22, routers=1, is_sent_twice=True).requests == pytest.approx(2)


def test_an_engine_without_samples_is_unknown_and_keeps_its_hour():
    history = TrafficHistory()
    for at in range(10, 7201, 10):
        history.add_sample("g", "rank/g/0", TrafficSample(at - 10, at, Flow(30, 300)))
    report = history.build_report(7260)
    assert report.groups == {}
    assert report.history["g"] == ((0, 0, 0),) * 2 + ((3, 30, 0),) * (STEPS - 2)


@pytest.mark.parametrize("period_s", [2, 11.99, 12.01, 19])
def test_the_rates_cover_one_minute_however_rare_the_samples_are(period_s):
    history = TrafficHistory()
    for at in range(40):
        counts = Flow(requests=120 if at == 39 else 0, tokens=5 * period_s)
        history.add_sample("g", "rank/g/0", TrafficSample(at * period_s, (at + 1) * period_s, counts))
    rates = history.sum_groups(40 * period_s)["g"].rates
    assert (rates.requests, rates.tokens) == pytest.approx((2, 5))


def observe_busy_group(history, times):
    """The group serves 3 requests a second. The daemon runs, and reads the engine, at these times."""
    for earlier, now in pairwise(times):
        history.add_sample("g", "rank/g/0", TrafficSample(earlier, now, Flow(3 * (now - earlier)), running=2))
        history.observe_groups(["g"], ["g"], now)


def test_a_pause_of_the_daemon_is_a_gap_and_no_peak():
    history = TrafficHistory()
    observe_busy_group(history, [*range(10, 92, 2), *range(210, 272, 2)])
    steps = build_history(CLUSTER, {"a": history.build_report(270)})
    assert [step["is_complete"] for step in steps] == [True] * 2 + [False] * 4 + [True] * 2 + [False]
    assert {step["requests_per_s"] for step in steps[:-1]} == {3}


def test_the_time_before_the_restart_of_one_daemon_is_a_gap_and_not_half_the_rate():
    old, new = TrafficHistory(), TrafficHistory()
    observe_busy_group(old, range(0, 122, 2))
    observe_busy_group(new, range(58, 122, 2))
    steps = build_history(CLUSTER, {"a": old.build_report(120), "b": new.build_report(120)})
    assert [step["requests_per_s"] for step in steps if step["is_complete"]] == [6, 6]


def test_a_dead_group_is_not_busy_and_a_removed_one_is_forgotten():
    history = TrafficHistory()
    observe_busy_group(history, range(0, 102, 2))
    history.observe_groups(["g"], [], 120)
    traffic = history.sum_groups(120)["g"]
    assert (traffic.running, traffic.rates.requests) == (0, pytest.approx(2))
    for now in range(122, 200, 2):
        history.observe_groups(["g"], [], now)
    assert history.sum_groups(200) == {}
    history.observe_groups([], [], 200)
    assert history.build_report(200) == NodeTraffic({}, {})


def test_requests_that_wait_in_the_relay_for_a_rank_count_as_waiting():
    drained = NodeTraffic(
        {}, {}, RelayCounts(waiting=498, queued=2), holds_address=True, clients=ClientTraffic(Flow())
    )
    assert build_traffic(CLUSTER, {"a": drained})["clients"]["waiting"] == 500


def test_without_an_access_log_the_status_has_the_figures_of_the_ranks_and_the_reason():
    lines = format_traffic(a=replace(PREFILL, log_problem="router.access_log_size is 0"), b=DECODE)
    assert lines[-2:] == ["all 1 50 0 3 4 2.1 s 20 ms 90 %", "the clients of a router.access_log_size is 0"]


def test_a_median_beyond_the_last_bound_is_that_bound():
    assert Flow(first_tokens={"+Inf": 3, "10.0": 0, "2.5": 1}).estimate_first_token_s() == 10


def format_traffic(**reports):
    lines = format_tables(*list_traffic_tables(build_traffic(CLUSTER, reports)))
    return [" ".join(line.split()) for line in lines if line and not line.isupper()]


def test_a_gap_has_a_row_with_its_node_and_its_requests():
    report = NodeTraffic({}, {}, gaps=(RequestGap(1000.0, 1005.0, "crash", 8),))
    [row] = [line for line in format_traffic(a=report) if "died" in line]
    assert (row[:2], row[-18:]) == ("a ", "(lost requests: 8)")


def test_of_many_groups_only_those_with_errors_or_waiting_requests_have_a_row():
    traffic = build_traffic(CLUSTER, {"a": PREFILL, "b": DECODE})
    quiet = traffic["groups"]["d"]
    traffic["groups"] |= {f"g{n}": quiet for n in range(50)} | {"bad": quiet | {"errors_per_s": 1}}
    _, table, *_ = list_traffic_tables(traffic)
    assert [row[0] for row in table.rows] == ["bad", "p", "all 53"]


def test_a_request_through_prefill_and_decode_counts_once():
    assert format_traffic(a=PREFILL, b=DECODE) == [
        "m http://192.0.2.9:8000/v1",
        "p 1 0 0 1 4 2.0 s - 90 %",
        "d 1 50 0 2 0 100 ms 20 ms 30 %",
        "all 1 50 0 3 4 2.1 s 20 ms 90 %",
    ]
    assert [step["requests_per_s"] for step in build_history(CLUSTER, {"a": PREFILL, "b": DECODE})] == [1]


@pytest.mark.parametrize(("router", "shown_s"), [(b"kind: vllm-router", 0.1), (b"script: /proxy.py", None)])
def test_the_time_to_the_first_token_is_unknown_if_the_router_sends_each_request_twice(router, shown_s):
    text = SPLIT.partition(b"router:")[0] + b"router: {node: a, groups: [p, d], %b}" % router
    traffic = build_traffic(parse_cluster_file(text, "c.yaml", Path("/")).cluster, {"b": DECODE})
    assert traffic["total"]["requests_per_s"] == 1
    assert traffic["total"]["first_token_s"] == traffic["groups"]["d"]["first_token_s"] == shown_s


def test_figures_that_need_a_missing_node_are_unknown():
    assert format_traffic(a=PREFILL, b="is off")[-2:] == ["all - - - 1 4 - - 90 %", "b is off"]
    assert format_traffic(a="is off", b=DECODE)[-2:] == ["all 1 50 0 2 0 - 20 ms 30 %", "a is off"]


def add_relay(report, errors, history=()):
    steps = tuple(Flow(errors=each) for each in history)
    clients = None if errors is None else ClientTraffic(Flow(requests=0.5, errors=errors), steps)
    return replace(report, relay=RelayCounts(), clients=clients)


FAILING = NodeTraffic({"d": Traffic(Flow(1, 50, 7), 0, 0, 0)}, {"d": ((1, 50, 7),)})
DIRECT = NodeTraffic({"other": Traffic(Flow(errors=4), 0, 0, 0)}, {"other": ((0, 0, 4),)})


@pytest.mark.parametrize(
    ("other", "row", "history"),
    [
        (add_relay(PREFILL, 0), "clients 1 50 0 ", [0]),
        (add_relay(PREFILL, 2, (2, 3)), "clients 1 50 2 ", [2, 3]),
        (add_relay(PREFILL, None), "all 1 50 7 ", [None]),
        (add_relay(DIRECT, 0), "clients 1 50 4 ", [4]),
        (PREFILL, "all 1 50 7 ", [None]),
        ("is off", "all 1 50 7 ", [None]),
    ],
)
def test_the_total_has_the_errors_of_the_relays_unless_the_active_one_may_be_missing(other, row, history):
    reports = {"a": other, "b": add_relay(FAILING, 0)}
    assert format_traffic(**reports)[3].startswith(row)
    assert build_traffic(CLUSTER, reports)["total"]["errors_per_s"] == 7
    assert [step["error_responses_per_s"] for step in build_history(CLUSTER, reports)] == history


def test_the_relay_with_the_virtual_ip_is_enough():
    active = replace(add_relay(FAILING, 2), holds_address=True)
    assert build_traffic(CLUSTER, {"a": "is off", "b": active})["error_responses_per_s"] == 2


def test_a_removed_node_is_no_target_although_a_running_revision_names_it():
    daemons = (t["labels"] for t in list_scrape_targets(CLUSTER, ["a"], "a") if t["labels"]["job"] == "yrnode")
    assert [labels["node"] for labels in daemons] == ["a"]


def test_only_a_prometheus_on_the_node_gets_its_loopback_addresses():
    def list_targets(local_node):
        found = list_scrape_targets(CLUSTER, CLUSTER.nodes, local_node)
        return {t["targets"][0]: t["labels"].get("role", t["labels"]["job"]) for t in found}

    remote = {"192.0.2.2:8470": "yrnode", "192.0.2.1:6600": "prefill", "192.0.2.2:6700": "decode"}
    assert list_targets("") == remote
    assert list_targets("a") == remote | {"127.0.0.1:8470": "yrnode", "127.0.0.1:29000": "vllm-router"}
