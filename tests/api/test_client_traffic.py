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
from tests.support.request_records import create_report, create_stream
from yrnode.api.traffic import build_failed_requests, build_history, build_traffic
from yrnode.explain.status.client_traffic import ClientHistory, list_failed_requests
from yrnode.model.traffic import FAILED_REQUESTS, NodeTraffic, RelayErrors
from yrnode.policy.routing.recent_requests import SampledRequest
from yrnode.relay.protocol.request_record import CANCELLED, LOST, REFUSED, REJECTED, AttemptRecord
from yrnode.store.codec import load_record
from yrnode.telemetry.metrics import Metrics

STREAM = create_stream()
LOST_STREAM = create_stream(outcome=LOST, status=502, code="stream_lost")


def scrape(clients, suffix="_count", **labels):
    """Return the samples of the histograms by latency, path and model."""
    metrics = Metrics("n0", "1.0.0", snapshot)
    metrics.clients = clients
    families = text_string_to_metric_families(metrics.render().decode())
    return {
        (sample.name.split("_")[2], sample.labels["api"], sample.labels["model"]): sample.value
        for family in families
        for sample in family.samples
        if "api" in sample.labels and sample.name.endswith(suffix) and labels.items() <= sample.labels.items()
    }


def read_once(*reports):
    clients = ClientHistory()
    clients.add_reports(reports, 0)
    return clients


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
        link = create_link()
        link.record_reports(await relay.publish())
    assert scrape(link.clients) == {
        (latency, *labels): 40
        for latency in ("ttft", "tpot", "duration")
        for labels in (("/v1/completions", "tiny"), ("other", "other"))
    }


def read_rates(*readings):
    """Each reading has the records of one process since its start. They are 20 s apart."""
    clients = ClientHistory()
    for number, records in enumerate(readings):
        clients.add_reports([create_report(*records)], 20 * number)
    return clients.extend_report(DECODE, 20 * number).clients.rates


@pytest.mark.parametrize(
    ("readings", "requests"),
    [
        pytest.param([[STREAM] * 900, [STREAM] * 920, [STREAM] * 940], 40, id="adopted"),
        pytest.param([[], [STREAM] * 30, [STREAM] * 10], 40, id="restarted"),
        pytest.param([[], [STREAM] * 10, [create_stream(ttft_s=2.6)] * 30], 40, id="restarted, and already ahead"),
    ],
)
def test_each_request_counts_once(readings, requests):
    rates = read_rates(*readings)
    assert (40 * rates.requests, 40 * sum(rates.first_tokens.values())) == pytest.approx((requests, requests))


def test_a_late_report_is_not_taken_for_a_restart():
    link = create_link()
    early = create_report(*[STREAM] * 500, cpu_s=1.0)
    for report in (early, create_report(*[STREAM] * 501, cpu_s=2.0), early):
        link.record_reports([report])
    assert set(scrape(link.clients).values()) == {501}
    link.record_reports([])
    link.record_reports([create_report(STREAM, cpu_s=0.1)])
    assert set(scrape(link.clients).values()) == {1}


def test_a_relay_of_the_last_release_has_only_errors():
    clients = ClientHistory()
    for at, count in {0: 900, 20: 930, 40: 30, 60: 30}.items():
        clients.add_reports([{"errors": count}], at)
    assert clients.extend_report(DECODE, 60) == replace(DECODE, relay_errors=RelayErrors(1, (1, 1)))
    assert clients.extend_report(DECODE, 90) == DECODE


def add_records(report, *records):
    """The relay has finished these records within 20 s. The report passes through the peer API."""
    clients = read_once(create_report())
    clients.add_reports([create_report(*records)], 20)
    return load_record(NodeTraffic, json.loads(json.dumps(asdict(clients.extend_report(report, 30)))))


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
    [step] = build_history(CLUSTER, reports)
    assert (step["first_token_s"], step["per_token_s"], step["duration_s"]) == (1.5, 0.0375, 2)
    [step] = build_history(CLUSTER, {"a": PREFILL, "b": DECODE})
    assert (step["first_token_s"], step["per_token_s"], step["duration_s"]) == (None, None, None)


def report_failures(*records):
    return NodeTraffic({}, {}, failed_requests=list_failed_requests(SampledRequest(each, 0) for each in records))


def test_a_flood_of_invalid_requests_hides_no_lost_one_and_no_client_is_named():
    lost = replace(LOST_STREAM, attempts=[AttemptRecord("rank/p/0"), AttemptRecord("rank/d/0")])
    flood = [create_stream(id=str(n), time=STREAM.time + n, outcome=REFUSED, status=401) for n in range(1, 101)]
    reports = {"a": report_failures(*flood[::2]), "b": report_failures(STREAM, lost, *flood[1::2]), "c": "is off"}
    *refused, last = build_failed_requests(reports)
    assert [each["id"] for each in refused] == [str(100 - n) for n in range(FAILED_REQUESTS)]
    assert (last["node"], last["status"], last["code"], last["rank"]) == ("b", 502, "stream_lost", "rank/d/0")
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
