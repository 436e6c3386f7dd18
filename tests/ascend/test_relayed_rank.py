"""One rank of the real vllm-ascend with a standby, behind the relay. The tests share one stack."""

import asyncio
from pathlib import Path

import pytest

from tests.ascend.reciting import PROVEN, RECITING_ENV
from tests.support import recited, vllm
from tests.support.ascend import RANK_ENV, STANDBY_ENV
from tests.support.ascend_cluster import MODEL, READY_S, build_group
from tests.support.client_mistakes import assert_that_mistakes_get_400
from tests.support.relay import open_client, read_stream
from tests.support.relayed_node import relayed
from tests.support.text_client import TextClient
from tests.support.waiting import until
from yrnode.programs.vllm.spec.plugins import TITLE

pytestmark = [pytest.mark.ascend, pytest.mark.timeout(1800)]
RANK = "rank/serve/0"
MAX_MODEL_LEN = 8192


@pytest.fixture(scope="module")
def node(lab):
    """Its processes are spawned, because forked ones would be copies without yrnode's help."""
    env = RANK_ENV | STANDBY_ENV | RECITING_ENV | {"VLLM_CACHE_ROOT": lab.quick_env["VLLM_CACHE_ROOT"]}
    args = {"distributed-executor-backend": "mp", "shutdown-timeout": 1, "max-model-len": MAX_MODEL_LEN}
    group = build_group(lab, {}, args=recited.PARSERS | args, env=env, standby=True)
    with relayed({"serve": group}, programs={"vllm": lab.vllm, "python": lab.python}) as started:
        started.wait_for_state()
        yield started


def read_stack_address(pid):
    """Each new program gets a random one."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[25]


def assert_that_engine_and_worker_are_copies(node, standby):
    log = next(node.dir.rglob("rank-serve-0.log")).read_text()
    assert [line for line in log.splitlines() if "yrnode: " in line and "import" in line] == []
    engine, worker = (vllm.member(node, RANK, title) for title in (f"{TITLE}EngineCor", f"{TITLE}Worker"))
    assert (engine.ppid, worker.ppid) == (standby, engine.pid)
    assert read_stack_address(standby) == read_stack_address(engine.pid) == read_stack_address(worker.pid)


@pytest.mark.releases("0.23.0.post1", "0.35.0rc1")
async def test_a_mistake_gets_400_in_the_form_of_its_api(lab, node, http):
    """It comes first, because it expects the relay's first requests."""
    await assert_that_mistakes_get_400(node, TextClient(http, node.url), lab.release, MODEL, MAX_MODEL_LEN)


@pytest.mark.one_release
async def test_a_drain_at_its_limit_moves_the_requests_to_a_standby_and_its_copies(node):
    request = {"model": MODEL, "prompt": "Hello", "max_tokens": 800}
    node.wait("the standby", lambda: (node.component(RANK).get("standby") or {}).get("state") == "waiting", READY_S)
    standby = node.component(RANK)["standby"]["pid"]
    async with open_client() as http:
        events = []
        whole = asyncio.ensure_future(http.post(f"{node.url}/v1/completions", json=request))
        stream = asyncio.create_task(read_stream(http, node.url, request, events.append))
        await until(lambda: events)
        await asyncio.to_thread(node.cli, "restart", "serve", "--drain", "1s", "--yes")
        assert (await stream).parts["text"] == (await (await whole).json())["choices"][0]["text"] == "a" * 800
    node.wait("the counts", lambda: [node.read_counts()[key] for key in ("delayed", "resumed")] == [1, 1])
    assert (node.pids()[RANK], node.get_proof("serve")) == (standby, PROVEN)
    assert await recited.list_unequal_answers(node.get_rank_url("serve"), ["schema"], 12) == []
    assert_that_engine_and_worker_are_copies(node, standby)
