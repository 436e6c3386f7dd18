"""From the records of a relay to the histograms, the row `clients` and the failed requests."""

import json
from dataclasses import asdict, replace

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.api.fake_node_handle import snapshot
from tests.api.test_api_traffic import CLUSTER, DECODE, DIRECT, PREFILL, format_traffic
from tests.relay.test_busy_relay import create_link
from tests.relay.test_relay import count_up
from tests.relay.test_retries import relay_before_ranks
from tests.support.request_records import add_logged_records, create_report, create_stream
from yrnode.api.traffic import build_failed_requests, build_history, build_keys, build_traffic, count_failed_requests
from yrnode.model.traffic import FAILED_REQUESTS, STEP_S, NodeTraffic, OpenCounts
from yrnode.relay.protocol.request_record import CANCELLED, LOST, REFUSED, REJECTED, AttemptRecord
from yrnode.store.codec import load_record
from yrnode.telemetry.metrics import Metrics

STREAM = create_stream()
LOST_STREAM = create_stream(outcome=LOST, status=502, code="stream_lost")


def scrape(metrics, suffix="_count", **labels):
    """Return the samples of the histograms by latency, path and model."""
    families = text_string_to_metric_families(metrics.render().decode())
    return {
        (sample.name.split("_")[2], sample.labels["api"], sample.labels["model"]): sample.value
        for family in families
        for sample in family.samples
        if "api" in sample.labels and sample.name.endswith(suffix) and labels.items() <= sample.labels.items()
    }


def read_once(*reports):
    metrics = Metrics("n0", "1.0.0", snapshot)
    metrics.observe_relay(reports)
    return metrics


@pytest.mark.parametrize(
    ("changes", "sums"),
    [
        ({}, {"ttft": 2, "tpot": 0.05, "duration": 2.5}),
        ({"completion_tokens": None, "events": 12}, {"ttft": 2, "tpot": 0.05, "duration": 2.5}),
        (
            {"completion_tokens": None, "events": 13, "api": "/v1/chat/completions"},
            {"ttft": 2, "tpot": 0.05, "duration": 2.5},
        ),
        ({"completion_tokens": 1}, {"ttft": 2, "duration": 2.5}),
        ({"is_stream": False, "ttft_s": None}, {"duration": 2.5}),
        ({"outcome": CANCELLED}, {"ttft": 2}),
        ({"outcome": REJECTED, "ttft_s": None}, {}),
        ({"api": "/v1/messages/count_tokens", "ttft_s": None}, {}),
        ({"api": "/other", "is_inference": False}, {}),
    ],
)
def test_a_request_counts_for_the_latencies_that_its_client_has_seen(changes, sums):
    found = scrape(read_once(create_report(create_stream(**changes))), "_sum")
    assert {latency: value for (latency, _, _), value in found.items()} == pytest.approx(sums)


def test_the_buckets_of_all_processes_are_added_up():
    clients = read_once(create_report(STREAM, create_stream(ttft_s=0.5)), create_report(create_stream(ttft_s=0.1)))
    series = ("ttft", "/v1/completions", "m")
    assert [scrape(clients, "_bucket", le=le)[series] for le in ("0.08", "0.1", "1.0", "+Inf")] == [0, 1, 2, 3]


@pytest.mark.asyncio
async def test_a_real_relay_counts_every_stream_and_a_client_creates_no_label():
    async with relay_before_ranks(count_up, processes=2) as relay:
        await relay.publish(models={"blue": ["tiny", "*"], "green": ["tiny", "*"]})
        for number in range(40):
            await relay.stream(model="tiny")
            body = {"model": f"adapter {number}", "prompt": "a", "stream": True}
            async with relay.http.post(f"{relay.url}/{number}/completions", json=body) as response:
                await response.read()
        metrics = read_once(*await relay.publish())
    assert scrape(metrics) == {
        (latency, *labels): 40
        for latency in ("ttft", "tpot", "duration")
        for labels in (("/v1/completions", "tiny"), ("other", "other"))
    }


def test_a_late_report_is_not_taken_for_a_restart():
    link, metrics = create_link(), read_once()
    link.observe_totals = metrics.observe_relay
    early = create_report(*[STREAM] * 500, cpu_s=1.0)
    for report in (early, create_report(*[STREAM] * 501, cpu_s=2.0), early):
        link.record_reports([report])
    assert set(scrape(metrics).values()) == {501}
    link.record_reports([])
    link.record_reports([create_report(STREAM, cpu_s=0.1)])
    assert set(scrape(metrics).values()) == {1}


def add_records(report, *records):
    """The relay has finished these records three times in the last minute. The report passes through the peer API."""
    logged = add_logged_records(report, records * 3, STREAM.time + 40)
    return load_record(NodeTraffic, json.loads(json.dumps(asdict(logged))))


WHOLE = create_stream(is_stream=False, ttft_s=None, wait_s=5.0)


@pytest.mark.parametrize(
    ("other", "records", "row"),
    [
        (add_records(PREFILL), [create_stream(ttft_s=30, duration_s=30.5)] * 40, "2 50 0 3 4 30.0 s 50 ms"),
        (add_records(PREFILL, *[STREAM] * 10), [STREAM, LOST_STREAM] * 10, "1 50 0.5 3 4 1.8 s 50 ms"),
        pytest.param(add_records(PREFILL), [WHOLE] * 40, "2 50 0 3 4 7.1 s 20 ms", id="no streams"),
        pytest.param(add_records(DIRECT), [STREAM] * 40, "2 50 4 2 0 1.8 s 50 ms", id="a group without a router"),
    ],
)
def test_the_row_of_the_clients_has_what_the_relays_have_recorded(other, records, row):
    reports = {"a": other, "b": add_records(DECODE, *records)}
    assert format_traffic(**reports)[3].startswith(f"clients {row} ")
    assert build_traffic(CLUSTER, reports)["total"]["requests_per_s"] == 1


def test_the_history_has_the_latencies_of_all_relays_together():
    fast = create_stream(ttft_s=0.5, duration_s=0.5)
    reports = {"a": add_records(PREFILL, fast), "b": add_records(DECODE, STREAM, STREAM, STREAM)}
    [_, step] = build_history(CLUSTER, reports)
    assert (step["first_token_s"], step["per_token_s"], step["duration_s"]) == (1.5, 0.0375, 2)
    [step] = build_history(CLUSTER, {"a": PREFILL, "b": DECODE})
    assert (step["first_token_s"], step["per_token_s"], step["duration_s"]) == (None, None, None)


def test_the_logged_tokens_are_spread_over_the_time_of_their_output():
    begin = STREAM.time // STEP_S * STEP_S
    stream = create_stream(time=begin, ttft_s=15, duration_s=75, completion_tokens=1200)
    restarted = NodeTraffic({}, {"decode": ()}, holds_address=True, unmeasured_steps=(0, 1, 2))
    history = build_history(CLUSTER, {"b": add_logged_records(restarted, [stream], begin + 100)})
    assert [(step["is_complete"], step["response_tokens_per_s"]) for step in history] == [
        (False, rate) for rate in (10, 20, 10)
    ]
    uncounted = replace(stream, completion_tokens=None)
    newest, *_ = build_history(CLUSTER, {"b": add_logged_records(restarted, [uncounted], begin + 100)})
    assert newest["response_tokens_per_s"] is None


def list_key_rows(**reports):
    return [tuple(row.values()) for row in build_keys(reports)]


def test_the_keys_of_all_relays_are_added_up():
    used = create_stream(key_name="b", prompt_tokens=100)
    expired = replace(used, key_name="c", time=used.time - 3600)
    refused = create_stream(key_name="d", outcome=REFUSED, status=429)
    first = add_records(replace(PREFILL, open_by_key={"a": OpenCounts(4, 1, 30)}), expired, used, refused, STREAM)
    second = add_records(replace(DECODE, open_by_key={"a": OpenCounts(2, 0, 5), "b": OpenCounts(1)}), used)
    assert list_key_rows(a=first, b=second, c="is off") == [
        ("a", 6, 1, 35, 0, 0, 0),
        ("b", 1, 0, 0, 6, 600, 66),
        ("", 0, 0, 0, 3, 0, 33),
    ]
    assert [request["key_name"] for request in build_failed_requests({"a": first})] == ["d"]
    # What no relay reports is unknown, not zero.
    assert list_key_rows(a=replace(first, clients=None)) == [("a", 4, 1, 30, None, None, None)]
    assert list_key_rows(b=replace(second, open_by_key=None)) == [("b", None, None, None, 3, 300, 33)]


def test_the_open_requests_of_a_key_include_those_of_an_earlier_relay():
    link = create_link()
    report = create_report(running={"groups": [], "compared": [], "silent": [], "by_key": {"a": [2, 1, 7]}})
    link.record_reports([report, report])
    link.record_other_reports({"earlier": [report]}, ())
    assert link.state.open_by_key == {"a": (6, 3, 21)}
    link.record_other_reports({"of 0.7.0": [create_report(running={"groups": [], "compared": [], "silent": []})]}, ())
    assert link.state.open_by_key is None


def report_failures(*records):
    return add_logged_records(NodeTraffic({}, {}), records, records[-1].time + 10)


@pytest.mark.parametrize("status", [401, 503])
def test_a_flood_of_refused_requests_hides_no_lost_one_and_no_client_is_named(status):
    lost = replace(LOST_STREAM, attempts=[AttemptRecord("rank/p/0"), AttemptRecord("rank/d/0")])
    flood = [create_stream(id=str(n), time=STREAM.time + n, outcome=REFUSED, status=status) for n in range(1, 101)]
    reports = {"a": report_failures(*flood[::2]), "b": report_failures(STREAM, lost, *flood[1::2]), "c": "is off"}
    first, *refused = build_failed_requests(reports)
    assert [each["id"] for each in refused] == [str(100 - n) for n in range(FAILED_REQUESTS - 1)]
    assert (first["node"], first["status"], first["code"], first["rank"]) == ("b", 502, "stream_lost", "rank/d/0")
    assert count_failed_requests(reports) == 101
    assert STREAM.address not in repr(reports)


@pytest.mark.asyncio
async def test_a_model_that_is_not_valid_unicode_breaks_no_report():
    async with relay_before_ranks(count_up) as relay:
        await relay.publish()
        await relay.stream(model="\ud800\n")
        records = await relay.wait_for_records(1)
    sent = json.dumps(asdict(report_failures(*records)))
    [failed] = build_failed_requests({"a": load_record(NodeTraffic, json.loads(sent))})
    assert (failed["model"], failed["code"]) == ("__", "model_not_found")
