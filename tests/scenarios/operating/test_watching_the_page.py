"""An operator watches the web page in a real browser, mostly of two nodes with a replica each and a relay."""

import asyncio
import contextlib
import json
import os
import re
import signal

import pytest

from tests.api.browser import CHROMIUM, chromium
from tests.api.test_page_in_browser import has_headline, has_text, list_texts, picture, pictures, state_of
from tests.support.changing_cluster import changing_cluster
from tests.support.cluster_file import address, fake_group, node_file
from tests.support.node import yrnode
from tests.support.rank_client import core
from tests.support.relay import open_client, read_stream
from tests.support.revisions import run_command
from tests.support.shared_stack import shared_stack
from tests.support.waiting import scale_timeout, until
from yrnode.process import process_table

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(CHROMIUM is None, reason="needs chromium in PATH (apt-get install chromium)"),
]
REQUEST = {"model": "demo", "prompt": "a", "max_tokens": 30}
GREEN = "rank/green/0"
KEY = "sk-of-the-ranks-0123456789"
COLLECT_TEXTS = """
window.seen = new Set();
new MutationObserver(() => {
  const walker = document.createTreeWalker(document.getElementById("main"), NodeFilter.SHOW_TEXT);
  while (walker.nextNode()) {
    if (!walker.currentNode.parentElement.closest("code")) seen.add(walker.currentNode.data);
  }
}).observe(document.body, {subtree: true, childList: true, characterData: true});
"""
TERMS = re.compile(
    r"yrnode [a-z-]+[ -~]*|(yrnode|etcd|rank|token|KV cache|vLLM|API|ID|UTC|pid|uid|ms|keepalived|root|worker)\b"
)


@shared_stack
def cluster():
    with changing_cluster(2, {"n0": 1}) as c:
        args = {"max-num-seqs": 8, "fake-token-time": 0.1}
        router = {"node": "n0", "port": c.port + 2, "kind": "relay", "groups": ["serve", "green"]}
        script = c.dir / "key.sh"
        script.write_text(f"export VLLM_API_KEY={KEY}\n")
        checks = {
            "rank.canary": {"period": "1s", "timeout": scale_timeout(3)},
        }
        groups = {name: fake_group({node: 1}, c.port, args=args) for name, node in (("serve", "n0"), ("green", "n1"))}
        c.change({"groups": groups, "router": router, "checks": checks, "env_from": [str(script)]})
        c.distribute_file()
        c.start()
        c.wait_for_target("green", good=1)
        c.wait_for_target("serve", good=1)
        c.url = f"http://{address(0)}:{c.port + 2}"
        yield c


async def run(node, *words):
    return await asyncio.to_thread(run_command, node, *words)


def authorize(key=KEY):
    return {"Authorization": f"Bearer {key}"}


@contextlib.asynccontextmanager
async def sending_requests(url):
    async def repeat(http):
        for _ in range(1000):
            await read_stream(http, url, REQUEST, headers=authorize())

    async with open_client() as http:
        clients = asyncio.gather(*(repeat(http) for _ in range(4)))
        try:
            yield
        finally:
            clients.cancel()
            await asyncio.gather(clients, return_exceptions=True)


def find_english(texts):
    """Return the texts with two English words in a row, or one of the words that connect them."""
    pattern = r"(?<![\w./=-])(?:[a-z]+ [a-z]{2,}|on|by|for|is|has|was|the|not)(?![\w./=-])"
    return sorted(text for text in texts if re.search(pattern, TERMS.sub("#", text), re.ASCII))


@contextlib.asynccontextmanager
async def watch_in_chinese(cluster):
    """Yield a tab for each node, while clients send requests. Neither may show an English text or have an error."""
    async with chromium("zh-CN") as first, chromium("zh-CN") as second, sending_requests(cluster.url):
        tabs = {"n0": first, "n1": second}
        for name, tab in tabs.items():
            await tab.size(1280, 1000)
            await tab.go(f"http://{cluster[name].api}/")
            await tab.until(has_headline("serving"))
            await tab.run(COLLECT_TEXTS)
        yield tabs
        await until_both(tabs, has_headline("serving"))
        for tab in tabs.values():
            assert find_english(await tab.run("[...seen]")) == []
            assert [error for error in tab.errors if "favicon" not in error] == []
        # The search does find the texts of the English page.
        await first.run("document.getElementById('lang').click()")
        await first.until(has_text(".check", "engine processes are running"))
        assert len(find_english(await first.run("[...seen]"))) > 20


async def until_both(tabs, script):
    await asyncio.gather(*(tab.until(script, 90) for tab in tabs.values()))


async def test_a_killed_rank_a_frozen_engine_and_a_stopped_etcd_are_shown_in_chinese(cluster):
    async with watch_in_chinese(cluster) as tabs:
        os.kill(cluster["n1"].pids()[GREEN], signal.SIGKILL)
        await until_both(tabs, "document.querySelector('.incident')")
        await until_both(tabs, has_headline("serving"))

        # Without a pause, the failed check is shown for only a second.
        await run(cluster["n1"], "pause", "green")
        os.kill(core(cluster["n1"], GREEN), signal.SIGSTOP)
        await tabs["n1"].until(f"document.querySelector('[data-name=\"{GREEN}\"] .check .bad')")
        await asyncio.gather(run(cluster["n1"], "resume", "green"), until_both(tabs, has_text(".incident p", "挂起")))
        await picture(tabs["n1"], "hang")
        await until_both(tabs, has_headline("serving"))
        await until_both(tabs, "document.querySelectorAll('.past').length >= 2")

        drill = asyncio.ensure_future(run(cluster["n0"], "drill", "etcd-down", "--timeout", "60s"))
        await until_both(tabs, has_headline("unknown"))
        await until_both(tabs, has_text(".problem", "etcd"))
        await until(lambda: {node.status()["service"]["state"] for node in cluster.nodes.values()} == {"unknown"})
        await tabs["n0"].size(320, 700)
        assert await tabs["n0"].run("document.documentElement.scrollWidth") <= 320
        await drill
        await until_both(tabs, f"!{has_text('.problem', 'etcd')}")

        for tab in tabs.values():
            await tab.run("document.querySelector('.past summary').click()")
            await tab.until("document.querySelector('.past .event')")


async def test_a_pause_and_a_drain_are_shown_in_chinese(cluster):
    async with watch_in_chinese(cluster) as tabs:
        await run(cluster["n1"], "pause", "green")
        await until_both(tabs, has_text(".problem p", "在 n1 上请求暂停"))
        await picture(tabs["n0"], "pause")
        await run(cluster["n1"], "resume", "green")
        await until_both(tabs, "!document.querySelector('.problem')")

        await run(cluster["n1"], "drain")
        await until_both(tabs, has_text('[data-key="n1"]', "已被手动停止"))
        await asyncio.gather(run(cluster["n1"], "start", "n1"), until_both(tabs, has_text(".head", "请求启动")))


async def test_a_rollout_that_waits_for_a_frozen_daemon_is_shown_in_chinese(cluster):
    async with watch_in_chinese(cluster) as tabs:
        cluster.change({"groups.serve.args.max-num-seqs": 16, "groups.green.args.max-num-seqs": 16})
        await asyncio.to_thread(cluster.apply)
        await until_both(tabs, has_text(".notice code", "yrnode rollout"))
        await until_both(tabs, has_text(".notice p", "8 → 16"))
        for frozen, tab in ((cluster["n1"], tabs["n0"]), (cluster["n0"], tabs["n1"])):
            frozen.process.send_signal(signal.SIGSTOP)
            try:
                await tab.until(has_text(".problem p", "yrnode 未上报状态，但其 rank 仍可连接"))
                await tab.until(has_text(".notice p", "但该节点离线"))
                await picture(tab, "absent")
            finally:
                frozen.process.send_signal(signal.SIGCONT)
            await until_both(tabs, f"{has_headline('serving')} && !document.querySelector('.problem')")

        rollout = asyncio.ensure_future(run(cluster["n0"], "rollout"))
        await until_both(tabs, f"{has_text('.head.wait', '计划内')} && !document.querySelector('.notice code')")
        advised = set()

        def has_ended():
            notices = cluster["n1"].status()["config"]["notices"]
            advised.update(command for notice in notices for command in notice["commands"])
            return rollout.done()

        await until(has_ended, 120)
        await rollout
        assert not advised


async def test_the_failed_requests_of_the_page_are_those_of_the_command_after_restarts(cluster):
    node = cluster["n0"]
    async with open_client() as http, chromium() as tab:

        async def send_wrong_requests(prefix):
            wrong_parts = {f"{prefix}-model": {"model": "none"}, f"{prefix}-prompt": {"prompt": 1}}
            for name, wrong in wrong_parts.items():
                headers = {"X-Request-Id": name, **authorize()}
                assert (await read_stream(http, cluster.url, {**REQUEST, **wrong}, headers=headers)).status >= 400
            return list(wrong_parts)

        earlier_count = json.loads(node.cli("requests", "-o", "json").stdout)["failed_count"]
        sent = await send_wrong_requests("before")
        await asyncio.to_thread(cluster.restart_by_fault, "n0")
        sent += await send_wrong_requests("after")
        headers = {"X-Request-Id": "wrong-method", **authorize()}
        assert (await http.delete(f"{cluster.url}/v1/models", headers=headers)).status >= 400
        sent.append("wrong-method")
        node.kill()
        node.start()
        await asyncio.to_thread(node.wait_ready)
        listed = json.loads(node.cli("requests", "-o", "json").stdout)
        failed = [request["id"] for request in listed["failed"]]
        assert listed["failed_count"] == earlier_count + len(sent)
        assert set(sent) <= set(failed)

        await tab.size(390, 800)
        await tab.go(f"http://{node.api}/")
        await tab.until(has_text(".failures:not([open]) summary", f"{listed['failed_count']} in the last hour"))
        assert await list_texts(tab, ".failures .id") == failed
        await pictures(tab, "failed-requests")


def has_key_row(name, condition):
    """`condition`: an expression of `cells`, the numbers in the key's row."""
    cells = f"[...document.querySelectorAll('[data-key=\"key {name}\"] td + td')]"
    return f"((cells) => {condition})({cells}.map((cell) => Number(cell.textContent.replaceAll(',', ''))))"


READ_PEAK = "Number(document.querySelector('[data-key=tokens_per_s] .num').textContent.split('peak ')[1])"
MIN_PEAK = 2
"""In tokens a second. The 120 tokens of the key `chat` are in one step of 30 s, or in two."""


async def test_two_keys_with_open_streams_a_killed_relay_process_and_a_restarted_daemon(cluster):
    node = cluster["n0"]
    keys = {name: json.loads(node.cli("keys", "add", name, "-o", "json").stdout)["key"] for name in ("batch", "chat")}
    async with open_client() as http, chromium() as tab:

        def stream(name, tokens):
            body = {**REQUEST, "max_tokens": tokens}
            return asyncio.ensure_future(read_stream(http, cluster.url, body, headers=authorize(keys[name])))

        await tab.size(1280, 1000)
        await tab.go(f"http://{node.api}/")
        streams = [*(stream("batch", 2000) for _ in range(6)), stream("chat", 2000)]
        await asyncio.gather(*(stream("chat", 30) for _ in range(4)))
        await tab.until(has_key_row("batch", "cells[0] === 6 && cells[2] > 0 && cells[3] === 0"))
        await tab.until(has_key_row("chat", "cells[0] === 1 && cells[3] === 4 && cells[5] === 120"))
        assert len(json.loads(node.cli("requests", "--open", "-o", "json").stdout)["open"]) == 7
        await pictures(tab, "keys")

        for pid in list_serving_processes(node):
            os.kill(pid, signal.SIGKILL)
        await asyncio.gather(*streams, return_exceptions=True)
        await tab.until(f"{has_text('.traffic', '7 lost')} && {has_text('.gap', '7 requests')}")
        await tab.until(has_text(".past", "router on n0"))
        await pictures(tab, "killed-relay")

        await tab.until(f"{READ_PEAK} >= {MIN_PEAK}", 90)
        node.kill()
        node.start()
        await asyncio.to_thread(node.wait_ready)
        await tab.go(f"http://{node.api}/")
        await tab.until(has_key_row("chat", "cells[5] === 120"))
        assert await tab.run(READ_PEAK) >= MIN_PEAK
        await pictures(tab, "restarted-daemon")
        assert [error for error in tab.errors if "favicon" not in error and "ERR_" not in error] == []
    for name in keys:
        run_command(node, "keys", "revoke", name)


def list_serving_processes(node):
    leader = node.pids()["router"]
    return [p.pid for p in process_table.list_processes() if p.session_id == leader and p.pid != leader]


async def test_a_node_with_a_cache_starts_fails_and_recovers_without_a_reload(current_stack):
    """It has no router, so the traffic comes from the metrics of its ranks."""
    current_stack.close()
    with yrnode(node_file(cache=True)) as node:
        async with chromium() as tab:
            await tab.size(1280, 1000)
            await asyncio.to_thread(node.wait, "an answer", lambda: node.get("/livez")[0] == 200)
            await tab.go(f"http://{node.api}/")
            await tab.until("document.querySelector('.unit')")
            await pictures(tab, "starting")
            await asyncio.to_thread(node.wait_ready)
            await tab.run("window.same = 1")
            await tab.until(state_of("rank/serve/0", "ready"))
            await asyncio.to_thread(node.cli, "verify")
            await tab.until("document.querySelectorAll('#h-cache-hit-rates + * .plot').length === 2", 30)
            await tab.until(has_headline("serving"))
            await tab.until(has_text(".traffic .url", "/v1"))
            await tab.until("Number(document.querySelector('.traffic td + td').textContent) > 0")
            await pictures(tab, "serving")

            os.kill(node.pids()["rank/serve/1"], signal.SIGKILL)
            await tab.until(has_text(".past", "rank/serve/1 on n0 was killed by SIGKILL"), 60)
            await tab.until(has_text(".traffic rect", "serve/2"))
            await tab.run("document.querySelector('.past summary').click()")
            await tab.until(has_text(".past .event", "incident closed"), 120)
            await tab.until(state_of("rank/serve/1", "ready"), 90)
            await tab.until(has_headline("serving"), 60)
            assert await tab.run("window.same") == 1, "the page was reloaded"
            assert [error for error in tab.errors if "favicon" not in error and "ERR_" not in error] == []
