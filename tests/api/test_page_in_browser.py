"""The web page in a real browser. YRNODE_TEST_PICTURES: a directory for screenshots."""

import os
import re
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from aiohttp import web

from tests.api.browser import CHROMIUM, chromium
from tests.api.fake_node_handle import START, FakeNodeHandle, rank, snapshot, view
from tests.api.incident_states import KILLED, PORT_IN_USE, create_restart, emit_incident
from tests.api.timelines import create_day
from tests.node.revisions.two_revisions import TwoRevisions
from tests.policy.incident_snapshots import cluster
from tests.policy.replica_snapshots import add_replica
from tests.support.pages import ROOT
from tests.support.request_records import add_logged_records, create_stream
from yrnode.api import event_streams
from yrnode.api.server import ApiServer
from yrnode.explain.status.cache_stats import CacheCounts
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import OperatorRequest
from yrnode.model.event import EventType
from yrnode.model.facts import StartTimes
from yrnode.model.lifecycle import ComponentState, Tier
from yrnode.model.npu import NodeNpus, Npu
from yrnode.model.rank_start import RankStart, StartMarker, StartPhase
from yrnode.model.revision import RolloutState
from yrnode.model.traffic import NodeTraffic, OpenCounts
from yrnode.relay.protocol.request_record import LOST, REFUSED, REJECTED, AttemptRecord

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(CHROMIUM is None, reason="needs chromium in PATH (apt-get install chromium)"),
]
PICTURES = os.environ.get("YRNODE_TEST_PICTURES")
HOSTILE = "</script><script>window.owned=1</script><img src=x onerror=window.owned=2>"
VARIANTS = (
    (1280, "light", "en"),
    (390, "dark", "zh"),
    (1280, "dark", "zh"),
    (390, "light", "en"),
    (740, "light", "en"),
)


async def picture(tab, name):
    if PICTURES:
        await tab.picture(Path(PICTURES) / f"{name}.png")


async def pictures(tab, name):
    """Large and small, light and dark, in both languages. Nothing may be wider than the screen."""
    for width, scheme, lang in VARIANTS:
        await tab.size(width, 900)
        await tab.prefer(scheme)
        await choose_language(tab, lang)
        await picture(tab, f"{name}-{width}-{scheme}-{lang}")
        assert await tab.run("document.documentElement.scrollWidth") <= width
    await tab.size(1280, 1000)
    await tab.prefer("light")
    await choose_language(tab, "en")


async def choose_language(tab, lang):
    await tab.run(f"document.documentElement.lang.startsWith('{lang}') || document.getElementById('lang').click()")


def has_headline(state):
    return f"document.querySelector('.head').dataset.state === '{state}'"


def has_text(selector, text):
    return f"[...document.querySelectorAll('{selector}')].some((e) => e.textContent.includes('{text}'))"


async def list_texts(tab, selector):
    return await tab.run(f"[...document.querySelectorAll('{selector}')].map((e) => e.textContent.trim())")


def state_of(name, *states):
    return f"{list(states)}.includes(document.querySelector('[data-name=\"{name}\"]')?.dataset.state)"


@pytest.fixture
def url(api):
    return f"http://127.0.0.1:{api.port}/"


def has_event(text):
    return has_text(".event", text)


def report_npus(*healths):
    devices = (
        Npu(number, "910B3", health, (60 - number) * 2**30, 64 * 2**30) for number, health in enumerate(healths)
    )
    return NodeNpus(tuple(devices), 12.0)


async def test_the_npus_of_all_nodes_are_shown_and_the_healthy_ones_of_a_large_cluster_are_folded(node, url):
    section = '[data-key="h-npus"]'
    healthy = report_npus(*["OK"] * 8)
    node.npus = {"n0": healthy, "n1": report_npus("OK", "Critical", "Warning", *["OK"] * 13), "n2": report_npus()}
    node.npus |= {"n3": "yrnode does not report there", "n4": NodeNpus()}
    async with chromium() as tab:
        await tab.go(url)
        await tab.until("document.querySelector('.npus')")
        assert await list_texts(tab, f"{section} h3") == ["n0", "n1", "n2"]
        assert await list_texts(tab, '[data-key="n1"] .npus [data-key="1"]') == ["NPU 1Critical59 / 64 GiB"]
        assert await list_texts(tab, f"{section} :is(.bad, .warn)") == [
            "Critical",
            "Warning",
            "npu-smi lists no NPUs",
            "without n3: yrnode does not report there",
        ]
        assert await list_texts(tab, '[data-name="router"] .log code') == ["yrnode logs router --node n0"]
        await pictures(tab, "npus")
        await choose_language(tab, "zh")
        assert await list_texts(tab, ".npus .bad") == ["紧急告警"]

        node.npus = {f"n{number}": healthy for number in range(20)} | {"odd": report_npus(HOSTILE)}
        await tab.go(url)
        await tab.until(f"document.querySelector('{section} summary')")
        assert await list_texts(tab, f"{section} summary") == ["20 个节点的 NPU 均正常"]
        assert await list_texts(tab, f"{section} > ul > li > .npus .bad") == [HOSTILE]
        assert await tab.run("window.owned") is None
        assert [error for error in tab.errors if "favicon" not in error and "ERR_" not in error] == []


async def test_texts_of_the_daemon_are_not_html(node, url):
    evil = Cause(Reason.EXITED, HOSTILE, HOSTILE)
    async with chromium() as tab:
        await tab.go(url)
        await tab.until("document.getElementById('link')?.className === 'link' && document.querySelector('.unit')")
        node.events.emit(HOSTILE, EventType.STOPPING, evil)
        requests = {
            target: OperatorRequest(1, paused=True, requested_by=HOSTILE, reason=HOSTILE)
            for target in ("serve", HOSTILE)
        }
        node.state = snapshot(
            view("worker", Tier.CACHE, ComponentState.BACKOFF, cause=evil), operator_requests=requests
        )
        await tab.until(state_of("worker", "backoff"))
        node.events.emit("later", EventType.STOPPING, evil)
        await tab.until(has_event("later"))
        assert await tab.run("document.querySelectorAll('.problem').length") == 2
        node.state = create_restart(replace(KILLED, message=HOSTILE, detail=HOSTILE))
        await tab.until(has_text(".incident", "onerror=window.owned"))
        assert await tab.run("window.owned ?? 0") == 0
        assert await tab.run("document.images.length + document.scripts.length") == 1
        assert [e for e in tab.errors if "favicon" not in e] == []


async def test_the_latency_of_clients_and_their_failed_requests_stay_text(node, url):
    now = time.time()
    records = []
    for step in range(100):
        # A request counts at its end, so the ends are one step apart, whatever the time of day.
        duration_s = 2.5 + step % 7
        stream = create_stream(time=now - 30 * (100 - step) - duration_s, ttft_s=2 + step % 7, duration_s=duration_s)
        records += [stream] * (0 if 40 < step < 60 else 9)
    hostile = f"{HOSTILE}\r\n\x1b[2J\u202e\ud800"
    ends = [
        {"outcome": LOST, "status": 502, "code": "stream_lost", "attempts": [AttemptRecord("rank/serve/0")]},
        {"outcome": REJECTED, "status": 400, "id": "5f0c2a9be17d4c03", "attempts": [AttemptRecord("rank/serve/0")]},
        {"outcome": REFUSED, "status": 404, "id": HOSTILE, "api": f"/{hostile}", "model": hostile},
    ]
    records += [create_stream(time=now - 3 - age, ttft_s=None, **end) for age, end in enumerate(ends)]
    open_by_key = {f"team-{number}": OpenCounts(number + 1, 0, 1200) for number in range(9)}
    report = add_logged_records(NodeTraffic({}, {}, holds_address=True, open_by_key=open_by_key), records, now)
    node.collect_traffic = AsyncMock(return_value={"n0": report})
    async with chromium() as tab:
        await tab.size(1280, 1000)
        await tab.go(url)
        await tab.until(has_text(".failures", "stream_lost"))
        assert (await list_texts(tab, "[data-key=per_token_s] .num"))[0].endswith("peak 50 ms")
        assert "axis 0–50 ms" in await list_texts(tab, "[data-key=per_token_s] .ends span")  # noqa: RUF001
        # The time without requests interrupts the line.
        assert len(await list_texts(tab, "[data-key=first_token_s] polyline")) == 2
        assert "clients" in await list_texts(tab, ".traffic td")
        shown = f"{HOSTILE}\ufffd\ufffd\ufffd[2J\ufffd\ufffd"
        assert (await list_texts(tab, ".failures tr:last-child td"))[3:7] == [HOSTILE, "(no key)", f"/{shown}", shown]
        assert (await list_texts(tab, ".usage td"))[:7] == ["team-8", "9", "0", "1,200", "0", "0", "0"]
        assert await list_texts(tab, ".usage details .mono") == ["team-0", "(no key)"]
        assert await tab.run("document.images.length + document.scripts.length + (window.owned ?? 0)") == 1
        assert records[0].address not in await tab.run("fetch('/traffic').then((response) => response.text())")
        await pictures(tab, "requests")
        # A slow node and a request that fails remove nothing. Each change of the language loads the traffic at once.
        node.collect_traffic.return_value = {"n0": "no response in time"}
        await choose_language(tab, "zh")
        await tab.until(f"{has_text('.outdated h2', 'n0 无响应')} && {has_text('.traffic td', '客户端')}")
        await tab.until(f"{has_text('.failures', '请求丢失')} && {has_text('.traffic h3', '请求耗时')}")
        node.collect_traffic.side_effect = web.HTTPServiceUnavailable()
        await choose_language(tab, "en")
        await tab.until(f"{has_text('h2', 'Traffic (outdated)')} && document.querySelector('.outdated .failures')")
        tab.errors[:] = [error for error in tab.errors if "503" not in error]
        assert [e for e in tab.errors if "favicon" not in e] == []


async def test_the_availability_and_the_single_points_of_failure(node, url):
    node.timeline = create_day(time.time())
    node.state = add_replica(cluster())
    async with chromium() as tab:
        await tab.go(url)
        await tab.until(has_text(".availability h3", "98.5 % available"))
        assert await tab.run("document.querySelectorAll('.bar rect.bad').length") == 2
        await tab.run("document.querySelector('.availability summary').click()")
        await tab.until(has_text(".availability .event", "<b>new rack"))
        await tab.until(has_text(".risk", "losing r is an outage"))
        await pictures(tab, "availability")
        await choose_language(tab, "zh")
        await tab.until(f"{has_text('.risk', '只有这一个路由')} && {has_text('.availability .event', '计划外')}")
        await tab.run("document.querySelector('[data-window]').click()")
        await tab.until(has_text(".availability h3", "可用率 100 %"))
        assert [e for e in tab.errors if "favicon" not in e] == []


async def test_the_page_on_a_phone_with_a_keyboard_in_two_languages(node, url):
    now = time.monotonic()
    node.state = replace(snapshot(rank("rank/serve/0")), now=now)
    for i in range(30):
        counts = CacheCounts(9.0 * i, 5.0 * i, 4.0 * i, i * i / 30)
        node.metrics.cache_history.add_sample("rank/serve/0", "instance", counts, now - 11.0 * (29 - i))
    async with chromium("zh-CN") as tab:
        await tab.size(320, 640)
        await tab.go(url)
        await tab.until("document.documentElement.lang === 'zh-CN'")
        await tab.until("document.getElementById('main').textContent.includes('就绪')")
        await tab.until("document.querySelectorAll('#h-cache-hit-rates + * .plot polyline').length === 3")
        await tab.until("document.querySelector('.traffic') && document.querySelector('[data-window]')")
        assert await tab.run("document.documentElement.scrollWidth") <= 320
        await picture(tab, "phone-zh")
        # the skip link, the language, the traffic, the windows of the availability, the first component's checks
        for expected in ("skip", "lang"):
            await tab.key("Tab", 9)
            assert await tab.run("document.activeElement.id") == expected
        outline = "getComputedStyle(document.activeElement).outlineStyle"
        assert await tab.run(outline) == "solid"
        await tab.key("Enter", 13, "\r")
        await tab.until("document.documentElement.lang === 'en'")
        await tab.key("Tab", 9)
        assert await tab.run("document.activeElement.matches('.traffic .wide')")
        for seconds in ("3600", "86400", "604800", "2592000"):
            await tab.key("Tab", 9)
            assert await tab.run("document.activeElement.dataset.window") == seconds
        await tab.key("Tab", 9)
        assert await tab.run("document.activeElement.tagName") == "SUMMARY"
        await tab.key("Enter", 13, "\r")
        await tab.until("document.activeElement.parentElement.open")
        # Redrawing neither closes it nor moves the focus.
        for i in range(3):
            node.events.emit(f"news-{i}", EventType.STARTING, START)
            await tab.until(has_event(f"news-{i}"))
        assert await tab.run(
            "document.activeElement.tagName === 'SUMMARY' && document.activeElement.parentElement.open"
        )
        assert await tab.run("[...document.querySelectorAll('header, main, [aria-live=polite]')].length") == 3
        await tab.go(url)
        await tab.until("document.querySelector('.unit') && document.documentElement.lang === 'en'")
        await picture(tab, "phone-en")


async def test_the_progress_of_a_start(node, url):
    name = "rank/serve/0"
    starting = view(name, Tier.ENGINE, ComponentState.STARTING, since=600.0, generation=1)
    loading = RankStart(starting.instance, position=StartMarker(StartPhase.WEIGHTS, 33))
    node.state = snapshot(starting, start_times=StartTimes({name: 100.0}, {"serve": 130.0}, {name: (loading,)}))
    async with chromium() as tab:
        await tab.go(url)
        of = f"document.querySelector('[data-name=\"{name}\"] [data-key=progress]')?.textContent"
        await tab.until(f"{of}?.startsWith('start: 6 min 40 s · typically 1 min 40 s · ')")
        assert "loading weights: 33 %" in await tab.run(of)
        assert (await tab.run(of)).endswith("slow")
        await tab.until(
            "document.querySelector('[data-key=serve] [data-key=progress]').textContent.includes('2 min 10 s')"
        )
        await tab.run("document.getElementById('lang').click()")
        await tab.until(f"{of}?.includes('通常 1 分 40 秒')")
        node.state = snapshot()
        await tab.until(f"{of} === undefined")
        assert await tab.run("window.owned ?? 0") == 0


async def test_the_page_reconnects_to_a_new_daemon(tmp_path):
    first = FakeNodeHandle(tmp_path)
    for i in range(5):
        first.events.emit(f"before-{i}", EventType.STARTING, START)
    api = ApiServer(first, "127.0.0.1", 0, tmp_path / "run" / "y.sock")
    await api.start()
    async with chromium() as tab:
        await tab.go(f"http://127.0.0.1:{api.port}/")
        await tab.until(" && ".join(has_event(f"before-{i}") for i in range(5)))
        await api.close()
        await tab.until("document.getElementById('announcement').textContent.includes('connection lost')")
        await tab.until("document.querySelector('.link.bad')")
        await tab.until(has_headline("unknown"))
        assert "SERVING" not in await tab.run("document.title + document.querySelector('main').textContent")
        # A daemon that has lost its files numbers its events from 1 again.
        (tmp_path / "events.jsonl").unlink()
        (tmp_path / "events.seq").unlink()
        second = FakeNodeHandle(tmp_path)
        second.events.emit("after", EventType.STARTING, START)
        api = ApiServer(second, "127.0.0.1", api.port, tmp_path / "run" / "y.sock")
        await api.start()
        await tab.until(has_headline("serving"))
        await tab.until(f"{has_event('after')} && !{has_event('before-')}")
        await api.close()


async def test_a_silent_daemon_is_not_shown_as_serving(url, monkeypatch):
    async with chromium() as tab:
        await tab.go(url)
        await tab.until(has_headline("serving"))
        monkeypatch.setattr(event_streams.SharedMessage, "get_latest", lambda _: (0, b""))
        await tab.until(has_headline("unknown"), 90)


async def test_a_page_that_gets_no_stream_is_not_shown_as_serving(url, monkeypatch):
    monkeypatch.setattr(event_streams, "MAX_STREAMS", 0)
    async with chromium() as tab:
        await tab.go(url)
        await tab.until(has_headline("unknown"))
        assert "SERVING" not in await tab.run("document.querySelector('main').textContent")


async def test_an_incident_in_a_large_cluster_from_its_beginning_to_the_history(node, url):
    node.state = create_restart(node_count=256)
    emit_incident(node, "serve/2", EventType.INCIDENT_OPENED)
    async with chromium() as tab:
        await tab.call("Emulation.setTimezoneOverride", timezoneId="Asia/Kolkata")
        await tab.go(url)
        await tab.until(has_headline("not-serving"))
        titles = ["Open incidents", "Groups", "Nodes", "Availability", "Components of this node", "History", "Events"]
        assert await list_texts(tab, "h2") == titles
        (text,) = await list_texts(tab, ".incident")
        assert re.search(r"on n1 was killed.*\d{4}-\d\d-\d\d [\d:]{8} UTC\+5:30.*1 min 30 s.*no action needed", text)

        node.state = create_restart(obstacle=PORT_IN_USE, node_count=256)
        await tab.until(has_text(".advice.needed", "port on n1"))
        assert await list_texts(tab, ".problem") == []
        assert await list_texts(tab, ".node h3") == ["n1", "255 nodes"]
        await pictures(tab, "many-nodes")
        await choose_language(tab, "zh")
        text = "".join(await list_texts(tab, ".head, .incident"))
        assert re.search("服务中断.*n1 上的 rank/serve/1.*端口被占用.*8000.*需要处理.请在 n1 上释放", text)

        await tab.until("document.querySelector('.past')")
        await tab.run("document.querySelector('.past summary').click()")
        await tab.until(has_text(".past .event", "故障发生"))
        node.state = snapshot()
        emit_incident(node, "serve/2", EventType.INCIDENT_CLOSED)
        await tab.until(has_text(".past[open] .event", "故障结束"))
        await tab.until(has_text(".past summary", "1 分 15 秒"))
        await tab.until(has_headline("serving"))
        assert await list_texts(tab, ".incident") == []
        assert "服务正常" in (await list_texts(tab, "#announcement"))[0]
        assert [e for e in tab.errors if "favicon" not in e] == []


LIST_BROKEN_WORDS = """[...document.querySelectorAll('th, td, td span')].map((cell) => cell.firstChild)
  .filter((text) => text?.data).flatMap((text) => [...text.data.matchAll(/[a-z]+/g)].filter((word) => {
    const range = new Range();
    range.setStart(text, word.index);
    range.setEnd(text, word.index + word[0].length);
    return range.getClientRects().length > 1;
  }))"""


async def test_without_scripts_a_phone_shows_tables_with_whole_words(node, url):
    node.state = create_restart(obstacle=PORT_IN_USE)
    async with chromium() as tab:
        await tab.call("Emulation.setScriptExecutionDisabled", value=True)
        await tab.size(390, 800)
        await tab.go(url)
        # In one expression, because the page reloads itself.
        fits = f"{LIST_BROKEN_WORDS}.length === 0 && document.documentElement.scrollWidth <= 390"
        await tab.until(f"{has_text('td', 'restarting')} && {has_text('h2', 'Events')} && {fits}")


async def test_a_return_is_shown_in_both_languages_until_the_group_runs_the_revision(node, url):
    two = TwoRevisions({"groups.green.args.max-num-seqs": 16, "groups.blue.args.seed": 1})
    two.run({"green": RolloutState(two.new, 1, two.old).return_to_good(HOSTILE)})
    node.state = two.create_snapshot(time.monotonic())
    async with chromium() as tab:
        await tab.go(url)
        await tab.until(has_text(".notice", "green was rolled back to revision 1"))
        assert await list_texts(tab, ".notice code") == [
            "yrnode apply",
            "yrnode rollout green",
            "yrnode rollout blue",
        ]
        assert HOSTILE in await list_texts(tab, ".notice p")
        await pictures(tab, "returned")
        await choose_language(tab, "zh")
        await tab.until(has_text(".notice", "green 已自动回滚到修订版本 1"))
        two.run(dict.fromkeys(("blue", "green"), RolloutState(two.new)))
        node.state = two.create_snapshot(time.monotonic())
        await tab.until(has_text("[data-key=green]", "修订版本 2"))
        assert await list_texts(tab, ".notice") == []


async def test_an_advice_links_to_its_section_of_the_runbook(node, url):
    node.state = snapshot(view("worker", Tier.CACHE), operator_requests={"serve": OperatorRequest(1, paused=True)})
    async with chromium("zh-CN") as tab:
        await tab.go(url)
        await tab.until("document.querySelector('.advice a[href*=zh]')")
        await tab.run("document.querySelector('.advice a').click()")
        await tab.until(has_text("h2:target", "YrnodePausedForLong"))
        assert await list_texts(tab, "h2:target + p strong") == ["含义"]
        await tab.size(390, 800)
        assert await tab.run("document.documentElement.scrollWidth") <= 390


async def test_the_focus_stays_when_an_incident_above_it_disappears(node, url):
    node.state = create_restart()
    async with chromium() as tab:
        await tab.go(url)
        await tab.until("document.querySelector('.incident') && document.querySelector('[data-window]')")
        await tab.run("document.querySelector('[data-window]').focus()")
        node.state = snapshot()
        await tab.until("!document.querySelector('.incident')")
        assert await tab.run("document.activeElement.dataset.window") == "3600"


async def test_a_hidden_tab_keeps_no_stream_and_its_title_stays_current(node, url):
    hide = "Object.defineProperty(document, 'hidden', {{value: {}, configurable: true}});"
    hide += "document.dispatchEvent(new Event('visibilitychange'))"
    async with chromium() as tab:
        await tab.go(url)
        await tab.until(has_headline("serving"))
        await tab.run(hide.format("true"))
        node.state = create_restart()
        await tab.until("document.title.startsWith('NOT SERVING')")
        assert await tab.run(has_headline("serving"))
        await tab.run(hide.format("false"))
        await tab.until(has_headline("not-serving"))


@pytest.fixture(scope="module")
def search_page(tmp_path_factory):
    site = tmp_path_factory.mktemp("manual")
    subprocess.run([sys.executable, "-m", "mkdocs", "build", "-q", "-d", site], cwd=ROOT, check=True)
    return site / "search.html"


async def test_the_manual_is_searched_without_a_server(search_page):
    assert not re.findall(r'<(?:script|link)[^>]*"https?:', search_page.read_text())
    async with chromium() as tab:
        await tab.size(1280, 900)
        for word, title in (("备用", "节点丢失"), ("spare", "node failure: Failover to a spare node")):
            await tab.go(f"{search_page.as_uri()}?q={word}")
            await tab.until(has_text("article a", title))
            await picture(tab, f"manual-{word}")
        await tab.run("document.querySelector('article a[href*=failover-to-a-spare-node]').click()")
        await tab.until(has_text("h2:target", "Failover to a spare node"))
        await picture(tab, "manual-page")
        assert tab.errors == []


QUERIES_BY_ANSWER = {
    "0.23 and 0.26 are never idle again": ("proxy stuck", "proxy 0.26", "why does the rank not return?"),
    "workers: 1": ("proxy never starts", "proxy 0.35 does not start", "proxy workers"),
    "may not work on Ascend": ("vllm-router prefill decode", "does vllm-router work with Mooncake?"),
    "any unknown or abbreviated flag": ("which flags empty the cache?", "flag cache outage", "kv-cache-dtype"),
    "resumption.off": ("how do I turn resumption on again?", "enable resumption", "it serves without resumption"),
    "Remove disable-log-stats": ("not tested", '"not tested, because …"', "metrics count no lookups"),
}


QUERIES_BY_PAGE = {
    "guides/changing": ("rollback", "roll back", "rolled back", "rolling update", "scale out", "scale down"),
    "guides/upgrading": ("rolling upgrade", "downgrade"),
    "guides/nodes": ("rolling restart", "graceful", "graceful shutdown", "maintenance"),
    "guides/routers": ("failover", "fail-over", "high availability", "HA", "VIP", "load balancer"),
    "guides/slow": ("TTFT", "TPOT", "time to first token", "latency", "troubleshoot performance"),
    "guides/prefill-decode": ("disaggregation", "disaggregated prefill", "PD 分离"),
    "guides/deploy": ("offline", "air-gap", "airgapped", "离线"),
    "guides/clients": ("key rotation", "rotate the API key"),
    "guides/cache": ("cache hit rate", "cache size"),
    "guides/etcd": ("backup", "disaster recovery"),
    "guides/notifications": ("monitoring", "alerting"),
    "runbook": ("root cause", "troubleshoot", "troubleshooting"),
}


@pytest.mark.parametrize(("field", "expected"), [("text", QUERIES_BY_ANSWER), ("location", QUERIES_BY_PAGE)])
async def test_the_first_three_results_of_a_search_have_the_answer(search_page, field, expected):
    read_sections = """[...document.querySelectorAll('article a')].slice(0, 3)
        .map((link) => INDEX.docs.find((entry) => entry.location === link.getAttribute('href')))"""
    missed = {}
    async with chromium() as tab:
        await tab.go(search_page.as_uri())
        await tab.until(has_text("#mkdocs-search-results", "Sections found"))
        for answer, queries in expected.items():
            for query in queries:
                await tab.run(f"document.getElementById('mkdocs-search-query').value = {query!r}")
                await tab.run("document.getElementById('mkdocs-search-query').dispatchEvent(new Event('input'))")
                sections = await tab.run(read_sections)
                if not any(answer in section[field] for section in sections):
                    missed[query] = [section["location"] for section in sections]
    assert missed == {}
