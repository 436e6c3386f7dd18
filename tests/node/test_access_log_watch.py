"""The daemon follows the access log, and shows the same failed requests as `yrnode requests`."""

import time
from dataclasses import replace

import pytest
from pydantic_core import to_json

from tests.node.revisions.two_revisions import TwoRevisions
from tests.support.request_records import create_stream
from yrnode.explain.status.logged_traffic import HISTORY_S
from yrnode.features.requests.log_search import RequestQuery, search_log
from yrnode.model.relay_losses import RelayLosses, RequestGap
from yrnode.model.traffic import FAILED_REQUESTS, STEP_S, WINDOW_S, NodeTraffic
from yrnode.node.reporting.access_log_watch import INCOMPLETE, NOT_READ, AccessLogFollower, AccessLogWatch
from yrnode.relay.protocol.access_log import FILE, append_lines
from yrnode.relay.protocol.request_record import LOST, REFUSED, REJECTED

ENDS = ((LOST, 502), (REFUSED, 503), (REFUSED, 429), (REFUSED, 405), (REJECTED, 400))


def log(directory, *records, max_bytes=1 << 30):
    for record in records:
        append_lines(directory, max_bytes, to_json(record) + b"\n")


def test_the_failed_requests_are_those_of_the_command_also_when_the_worst_ones_expire(tmp_path):
    now = time.time()
    for number in range(400):
        outcome, status = ENDS[number // 20 % len(ENDS)] if number < 100 else ENDS[-1]
        log(tmp_path, create_stream(id=str(number), time=now - 4000 + 10 * number, outcome=outcome, status=status))
    follower = AccessLogFollower(tmp_path)
    for at in (now - 395, now - 205, now + 5, now + 305):
        sample = follower.read(at)
        summary = search_log(tmp_path, "a", RequestQuery(FAILED_REQUESTS, since=at - HISTORY_S))
        assert sample.failed_count == summary.failed_count
        assert [each.id for each in sample.failed_requests] == [each.id for each in summary.failed]


def test_each_request_counts_once_through_rotations_a_removal_and_a_half_written_line(tmp_path):
    now = time.time()
    follower = AccessLogFollower(tmp_path)
    for number in range(60):
        log(tmp_path, *(create_stream(id=f"{number}-{n}", time=now - 10) for n in range(3)), max_bytes=10_000)
        assert round(follower.read(now).clients.rates.requests * WINDOW_S) == 3 * (number + 1)
    (tmp_path / FILE).unlink()
    line = to_json(create_stream(time=now - 10)) + b"\n"
    for text, count in ((line[:99], 180), (line + b"damaged\n" + line[:99], 181), (line + b"damaged\n" + line, 182)):
        (tmp_path / FILE).write_bytes(text)
        assert round(follower.read(now).clients.rates.requests * WINDOW_S) == count


def test_the_time_that_was_rotated_out_is_a_gap(tmp_path):
    now = time.time() // STEP_S * STEP_S
    log(tmp_path, *(create_stream(id=str(age), time=now - age) for age in range(3000, 0, -30)), max_bytes=10_000)
    clients = AccessLogFollower(tmp_path).read(now).clients
    first_gap = clients.unlogged_steps[0]
    assert 5 < first_gap < 20
    assert {round(step.requests * STEP_S) for step in clients.history[:first_gap]} == {1}
    assert list(clients.unlogged_steps) == list(range(first_gap, 120))


@pytest.fixture
def watch(tmp_path):
    nodes = TwoRevisions({}, {"router.kind": "relay"})
    nodes.state.node_name = nodes.loaded[0].cluster.router.all_nodes[0]
    return AccessLogWatch(nodes.state, lambda: nodes.loaded[0].cluster, tmp_path)


async def test_a_log_that_is_unread_unreadable_or_incomplete_gives_its_reason_and_no_figures(watch, tmp_path):
    def report(after_s=0):
        found = watch.extend_report(NodeTraffic({}, {}), time.time() + after_s)
        assert (found.clients is None) == bool(found.log_problem)
        return found.log_problem

    assert report() == NOT_READ
    (tmp_path / FILE).mkdir()
    await watch.observe()
    assert report() == "its access log cannot be read: not a regular file"
    (tmp_path / FILE).rmdir()
    watch.state.dropped_access_lines = {"disk": 5}
    await watch.observe()
    assert (report(), report(after_s=20)) == ("", NOT_READ)
    watch.state.dropped_access_lines = {"disk": 6}
    await watch.observe()
    assert report() == INCOMPLETE


async def test_the_gaps_of_the_ledgers_are_reported_and_only_missing_records_hide_the_figures(watch):
    async def report(cause, age_s):
        until = time.time() - age_s
        watch.state.relay_losses = RelayLosses({"ledger/0": RequestGap(until - 1, until, cause, 2)})
        await watch.observe()
        found = watch.extend_report(NodeTraffic({}, {}), time.time())
        return [gap.cause for gap in found.gaps], found.log_problem

    assert await report("disk", HISTORY_S + 1) == ([], "")
    assert await report("off", WINDOW_S + 1) == ([], "")
    assert await report("crash", 0) == (["crash"], "")
    assert await report("disk", 0) == (["disk"], INCOMPLETE)


def test_the_missed_lines_of_an_earlier_release_are_a_gap(tmp_path):
    now = time.time()
    line = to_json(create_stream(time=now - 5)).removesuffix(b"}") + b',"missed":[2,%f,%f]}\n' % (now - 9, now - 8)
    append_lines(tmp_path, 1 << 20, line)
    assert AccessLogFollower(tmp_path).read(now).gap_until == pytest.approx(now - 8, abs=0.001)
    assert [gap.reason.endswith("logged: 2)") for gap in search_log(tmp_path, "n0", RequestQuery(1)).gaps] == [True]


async def test_a_secret_in_a_failed_request_is_redacted(watch, tmp_path):
    watch.state.redact = lambda text: text.replace("secret", "***")
    log(tmp_path, replace(create_stream(outcome=REFUSED, status=404), model="a secret", time=time.time() - 5))
    await watch.observe()
    assert watch.extend_report(NodeTraffic({}, {}), time.time()).failed_requests[0].model == "a ***"
