"""The web page in a real browser, in front of two real nodes with a replica each and a relay."""

import asyncio
import contextlib
import json
import os
import re
import signal

import pytest

from tests.api.browser import CHROMIUM, chromium
from tests.api.test_page_in_browser import has_headline, has_text, list_texts, picture, pictures
from tests.support.changing_cluster import changing_cluster
from tests.support.cluster_file import address, fake_group
from tests.support.rank_client import core
from tests.support.relay import open_client, read_stream
from tests.support.revisions import run_command
from tests.support.waiting import until
from yrnode.process import process_table

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(CHROMIUM is None, reason="needs chromium in PATH (apt-get install chromium)"),
]
REQUEST = {"model": "demo", "prompt": "a", "max_tokens": 30}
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


@pytest.fixture
def cluster():
    with changing_cluster(2, {"n0": 1}) as c:
        args = {"max-num-seqs": 8, "fake-token-time": 0.1}
        router = {"node": "n0", "port": c.port + 2, "kind": "relay", "groups": ["serve", "green"]}
        script = c.dir / "key.sh"
        script.write_text(f"export VLLM_API_KEY={KEY}\n")
        checks = {
            "rank.canary": {"period": "1s", "timeout": "3s"},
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


async def test_the_failed_requests_of_the_page_are_those_of_the_command_after_restarts(cluster):
    node = cluster["n0"]
    async with open_client() as http, chromium() as tab:
        for round_number in range(3):
            for number in range(6):
                wrong = {"prompt": 1} if number % 2 else {"model": "none"}
                headers = {"X-Request-Id": f"request-{round_number}-{number}", **authorize()}
                assert (await read_stream(http, cluster.url, {**REQUEST, **wrong}, headers=headers)).status >= 400
            if round_number < 2:
                await asyncio.to_thread(cluster.restart_by_fault, "n0")
        assert (await http.delete(f"{cluster.url}/v1/models", headers=authorize())).status >= 400
        node.kill()
        node.start()
        await asyncio.to_thread(node.wait_ready)
        listed = json.loads(node.cli("requests", "-o", "json").stdout)
        assert listed["failed_count"] == 19

        await tab.size(390, 800)
        await tab.go(f"http://{node.api}/")
        await tab.until(has_text(".failures:not([open]) summary", "19 in the last hour"))
        assert await list_texts(tab, ".failures .id") == [request["id"] for request in listed["failed"]]
        await pictures(tab, "failed-requests")


def has_key_row(name, condition):
    """`condition`: an expression of `cells`, the numbers in the key's row."""
    cells = f"[...document.querySelectorAll('[data-key=\"key {name}\"] td + td')]"
    return f"((cells) => {condition})({cells}.map((cell) => Number(cell.textContent.replaceAll(',', ''))))"


READ_PEAK = "Number(document.querySelector('[data-key=tokens_per_s] .num').textContent.split('peak ')[1])"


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

        await tab.until(f"{READ_PEAK} > 0", 90)
        node.kill()
        node.start()
        await asyncio.to_thread(node.wait_ready)
        await tab.go(f"http://{node.api}/")
        await tab.until(has_key_row("chat", "cells[5] === 120"))
        # The 120 tokens are in one step of 30 s, or in two.
        assert await tab.run(READ_PEAK) >= 2
        await pictures(tab, "restarted-daemon")
        assert [error for error in tab.errors if "favicon" not in error and "ERR_" not in error] == []


def list_serving_processes(node):
    leader = node.pids()["router"]
    return [p.pid for p in process_table.list_processes() if p.session_id == leader and p.pid != leader]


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
            await asyncio.wait([clients])


async def kill_rank(cluster, tab):
    os.kill(cluster["n1"].pids()["rank/green/0"], signal.SIGKILL)
    await tab.until("document.querySelector('.incident')")
    await tab.until(has_headline("serving"), 90)


async def freeze_engine(cluster, tab):
    os.kill(core(cluster["n1"], "rank/green/0"), signal.SIGSTOP)
    await tab.until(has_text(".incident p", "挂起"), 90)
    await picture(tab, "hang")
    await tab.until(has_headline("serving"), 90)


async def pause_healing(cluster, tab):
    await run(cluster["n1"], "pause", "green")
    await tab.until(has_text(".problem p", "在 n1 上请求暂停"))
    await picture(tab, "pause")
    await run(cluster["n1"], "resume", "green")
    await tab.until("!document.querySelector('.problem')")


async def freeze_other_daemon(cluster, tab):
    """A rollout must be pending."""
    title = await tab.run("document.title")
    other = next(node for name, node in cluster.nodes.items() if not title.endswith(name))
    other.process.send_signal(signal.SIGSTOP)
    try:
        await tab.until(has_text(".problem p", "yrnode 未上报状态，但其 rank 仍可连接"))
        await tab.until(has_text(".notice p", "但该节点离线"))
        await picture(tab, "absent")
    finally:
        other.process.send_signal(signal.SIGCONT)
    await tab.until(f"{has_headline('serving')} && !document.querySelector('.problem')", 90)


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
    await tab.until(has_text(".notice p", "8 → 16"))
    await freeze_other_daemon(cluster, tab)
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
async def test_the_chinese_page_has_no_english_during_faults_and_commands(cluster, name):
    async with chromium("zh-CN") as tab, sending_requests(cluster.url):
        await tab.size(1280, 1000)
        await tab.go(f"http://{cluster[name].api}/")
        await tab.until(has_headline("serving"))
        await tab.run(COLLECT_TEXTS)
        for step in (kill_rank, freeze_engine, pause_healing, drain_node, roll_out, stop_etcd):
            await step(cluster, tab)
        await tab.run("document.querySelector('.past summary').click()")
        await tab.until("document.querySelector('.past .event')")
        texts = await tab.run("[...seen]")
        print(*sorted({re.sub(r"\d+", "0", text) for text in texts}), sep="\n")
        assert find_english(texts) == []
        assert [error for error in tab.errors if "favicon" not in error] == []

        await tab.run("document.getElementById('lang').click()")
        await tab.until(has_text(".check", "engine processes are running"))
        assert len(find_english(await tab.run("[...seen]"))) > 20
