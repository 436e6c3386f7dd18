"""The web page in a real browser, in front of two real nodes with a replica each and a relay."""

import asyncio
import contextlib
import json
import os
import re
import signal

import pytest

from tests.api.browser import CHROMIUM, chromium
from tests.api.test_page_in_browser import has_headline, has_text, list_texts, pictures
from tests.support.changing_cluster import changing_cluster
from tests.support.cluster_file import address, fake_group
from tests.support.relay import open_client, read_stream
from tests.support.revisions import run_command
from tests.support.waiting import until

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(CHROMIUM is None, reason="needs chromium in PATH (apt-get install chromium)"),
]
REQUEST = {"model": "tiny", "prompt": "a", "max_tokens": 30}
COLLECT_TEXTS = """
window.seen = {texts: new Set(), originals: new Set(), hidden: new Set()};
new MutationObserver(() => {
  const walker = document.createTreeWalker(document.getElementById("main"), NodeFilter.SHOW_TEXT);
  while (walker.nextNode()) {
    const {data, parentElement: parent} = walker.currentNode;
    const isFolded = parent.closest(".checks, .timeline");
    if (parent.matches(".original > span")) seen[isFolded ? "hidden" : "originals"].add(data);
    else if (!parent.closest("code")) seen.texts.add(data);
  }
}).observe(document.body, {subtree: true, childList: true, characterData: true});
"""
TERMS = re.compile(r"yrnode [a-z-]+|(yrnode|etcd|rank|token|KV cache|vLLM|API|ID|UTC|pid|ms|keepalived|root)\b")


@pytest.fixture
def cluster():
    with changing_cluster(2, {"n0": 1}) as c:
        args = {"max-num-seqs": 8, "fake-token-time": 0.1}
        router = {"node": "n0", "port": c.port + 2, "kind": "relay", "groups": ["serve", "green"]}
        groups = {
            "serve": fake_group({"n0": 1}, c.port, args=args),
            "green": fake_group({"n1": 1}, c.port, args=args),
        }
        c.change({"groups": groups, "router": router})
        c.distribute_file()
        c.start()
        c.wait_for_target("green", good=1)
        c.wait_for_target("serve", good=1)
        c.url = f"http://{address(0)}:{c.port + 2}"
        yield c


async def run(node, *words):
    return await asyncio.to_thread(run_command, node, *words)


async def test_the_failed_requests_of_the_page_are_those_of_the_command_after_restarts(cluster):
    node = cluster["n0"]
    async with open_client() as http, chromium() as tab:
        for round_number in range(3):
            for number in range(6):
                wrong = {"prompt": 1} if number % 2 else {"model": "none"}
                headers = {"X-Request-Id": f"request-{round_number}-{number}"}
                assert (await read_stream(http, cluster.url, {**REQUEST, **wrong}, headers=headers)).status >= 400
            if round_number < 2:
                await asyncio.to_thread(cluster.restart_by_fault, "n0")
        assert (await http.delete(f"{cluster.url}/v1/models")).status >= 400
        node.kill()
        node.start()
        await asyncio.to_thread(node.wait_ready)
        listed = json.loads(node.cli("requests", "-o", "json").stdout)
        assert listed["failed_count"] == 19

        await tab.go(f"http://{node.api}/")
        await tab.until(has_text(".failures summary", "19 in the last hour"))
        assert await list_texts(tab, ".failures .id") == [request["id"] for request in listed["failed"]]
        await pictures(tab, "failed-requests")


@contextlib.asynccontextmanager
async def sending_requests(url):
    async def repeat(http):
        for _ in range(1000):
            await read_stream(http, url, REQUEST)

    async with open_client() as http:
        clients = asyncio.gather(*(repeat(http) for _ in range(4)))
        try:
            yield
        finally:
            clients.cancel()
            await asyncio.wait([clients])


async def kill_rank(cluster, tab):
    os.kill(cluster["n1"].pids()["rank/green/0"], signal.SIGKILL)
    await tab.until("document.querySelector('.incident')")
    await tab.until(has_headline("serving"), 90)


async def drain_node(cluster, tab):
    await run(cluster["n1"], "drain")
    await tab.until(has_text('[data-key="n1"]', "已被手动停止"))
    await run(cluster["n1"], "start", "n1")
    await tab.until(has_text(".head", "请求启动"))
    await tab.until(has_headline("serving"), 90)


async def roll_out(cluster, tab):
    cluster.change({"groups.serve.args.max-num-seqs": 16, "groups.green.args.max-num-seqs": 16})
    await asyncio.to_thread(cluster.apply)
    await tab.until(has_text(".notice code", "yrnode rollout"))
    rollout = asyncio.ensure_future(run(cluster["n0"], "rollout", "--traffic-timeout", "5s"))
    await tab.until(f"{has_text('.head.wait', '计划内')} && !document.querySelector('.notice code')")
    advised = set()

    def has_ended():
        notices = cluster["n1"].status()["config"]["notices"]
        advised.update(command for notice in notices for command in notice["commands"])
        return rollout.done()

    await until(has_ended, 120)
    await rollout
    assert not advised
    await tab.until(has_headline("serving"), 90)


async def stop_etcd(cluster, tab):
    drill = asyncio.ensure_future(run(cluster["n0"], "drill", "etcd-down", "--timeout", "60s"))
    await tab.until(has_headline("unknown"))
    await tab.until(has_text(".problem", "etcd"))
    await until(lambda: {node.status()["service"]["state"] for node in cluster.nodes.values()} == {"unknown"})
    await drill
    await tab.until(has_headline("serving"), 90)


def find_english(texts):
    """Return the texts with two English words in a row, or one of the words that connect them."""
    pattern = r"(?<![\w./=-])(?:[a-z]+ [a-z]{2,}|on|by|for|is|has|was|the|not)(?![\w./=-])"
    return sorted(text for text in texts if re.search(pattern, TERMS.sub("#", text), re.ASCII))


@pytest.mark.parametrize("name", ["n0", "n1"])
async def test_the_chinese_page_has_no_english_during_a_kill_a_drain_a_rollout_and_an_outage_of_etcd(cluster, name):
    async with chromium("zh-CN") as tab, sending_requests(cluster.url):
        await tab.go(f"http://{cluster[name].api}/")
        await tab.until(has_headline("serving"))
        await tab.run(COLLECT_TEXTS)
        for step in (kill_rank, drain_node, roll_out, stop_etcd):
            await step(cluster, tab)
        await tab.run("document.querySelector('.past summary').click()")
        await tab.until("document.querySelector('.past .event')")
        seen = await tab.run("Object.fromEntries(Object.entries(seen).map(([kind, texts]) => [kind, [...texts]]))")
        print("folded in the checks and the events:", *sorted(seen["hidden"]), sep="\n")
        assert find_english(seen["texts"]) == []
        # Where a reader sees it at once, each message has its whole translation.
        assert sorted(seen["originals"]) == []
        assert [error for error in tab.errors if "favicon" not in error] == []

        await tab.run("document.getElementById('lang').click()")
        assert len(find_english(await tab.run("[...seen.texts]"))) > 20
