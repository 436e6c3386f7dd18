"""Real coding agents with the manual's settings, through the relay with TLS and an API key.

The tests of one layout share a stack. It runs with the agents in a network namespace that has only loopback.
"""

import contextlib
import os
import re
import signal
import subprocess
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support import netns
from tests.support.access_log import read_access_log
from tests.support.ascend import RANK_ENV
from tests.support.ascend_cluster import READY_S, build_group
from tests.support.certs import Certs, make_certs
from tests.support.client_mistakes import assert_that_mistakes_get_400
from tests.support.coding_agents import API_KEY, MAX_MODEL_LEN, MODEL, PROGRAMS, RECIPES, AgentEndpoint, CodingAgent
from tests.support.node import open_url
from tests.support.ports import allocate_ports
from tests.support.relayed_node import STAGES, RelayedNode, relayed
from tests.support.text_client import TextClient
from tests.support.waiting import scale, wait_until
from tests.tools.ascend_lab.ascend_lab.agent_script import TOKENS_PER_FILE

pytestmark = [
    pytest.mark.ascend,
    pytest.mark.foreign,
    pytest.mark.releases("0.23.0.post1"),
    pytest.mark.timeout(1800),
    pytest.mark.skipif(not PROGRAMS.exists(), reason="the agents are missing; run: make coding-agents"),
]
ROLES = {"replicas": {"blue": "", "green": ""}, "stages": {"prefill": "producer", "decode": "consumer"}}
FILES_BEYOND_CONTEXT = MAX_MODEL_LEN // TOKENS_PER_FILE + 1
ARGS = {
    "served-model-name": MODEL,
    "api-key": API_KEY,
    "max-model-len": MAX_MODEL_LEN,
    "max-num-batched-tokens": 16384,
    "enable-auto-tool-choice": True,
    "tool-call-parser": "glm47",
    "reasoning-parser": "glm45",
    "worker-cls": "ascend_lab.agent_worker.AgentWorker",
}


@dataclass(frozen=True)
class AgentStack:
    node: RelayedNode
    groups: list
    certs: Certs
    faults: Path

    def count_responses(self, status):
        """Return how often the ranks have given a status such as "4xx" to inference, by vLLM's own metric."""
        series = rf'(?m)^http_requests_total\{{handler="/v1/.*method="POST",status="{status}"\}} (\S+)$'
        count = 0
        for group in self.groups:
            with open_url(f"{self.node.get_rank_url(group)}/metrics", timeout=scale(30)) as response:
                count += sum(map(float, re.findall(series, response.read().decode())))
        return count

    def list_groups_that(self, verb, agent):
        """Name a group once for each response to the agent that its worker has begun or resumed."""
        return [
            group
            for group in self.groups
            for log in self.node.dir.glob(f"n0/log/rank-{group}-*")
            for _ in re.findall(f"{verb} a response for {agent.name} ", log.read_text(errors="replace"))
        ]


@pytest.fixture(scope="module")
def model(lab, tmp_path_factory):
    directory = tmp_path_factory.mktemp("model")
    subprocess.run([lab.python, "-m", "ascend_lab.agent_model", directory], check=True, timeout=scale(120))
    return directory


@pytest.fixture(scope="module")
def only_loopback():
    netns.require_namespaces()
    with contextlib.closing(netns.Namespace()) as namespace, namespace.entered():
        namespace.run("ip", "link", "set", "lo", "up")
        yield


@pytest.fixture(scope="module", params=ROLES)
def stack(request, lab, model, only_loopback, tmp_path_factory):
    certs = make_certs(tmp_path_factory.mktemp("certs"))
    faults = tmp_path_factory.mktemp("faults")
    (faults / "prompt").write_text("raise")
    env = RANK_ENV | lab.quick_env
    env |= {"ASCEND_LAB_FAULTS": faults, "ASCEND_LAB_STEP_SECONDS": "0.002", "OMP_NUM_THREADS": "1"}
    groups = {}
    for name, role in ROLES[request.param].items():
        groups[name] = build_group(lab, {}, args=ARGS, env=env) | {"model": model}
        if role:
            groups[name] |= {"role": role, "kv_connector": {"mooncake": {"kv_port": allocate_ports(4)}}}
    router = STAGES if "prefill" in groups else None
    tls = {"cert": certs.cert("server"), "key": certs.key("server")}
    with relayed(groups, router, {"vllm": lab.vllm, "python": lab.python}, {"tls": tls}) as node:
        node.wait_for_state()
        yield AgentStack(node, list(groups), certs, faults)


@pytest.fixture
def start_agent(stack, tmp_path):
    def start(program, task, **options):
        agent = CodingAgent(program, endpoint, tmp_path / f"{program}-{task}", **options)
        return agents.enter_context(contextlib.closing(agent))

    stack.node.wait_for_state()
    endpoint = AgentEndpoint(stack.node.url, stack.certs.ca)
    with contextlib.ExitStack() as agents:
        yield start


async def test_a_mistake_gets_400_and_is_not_counted_as_a_fault_of_a_rank(lab, stack, http):
    options = {"ssl": stack.certs.context, "headers": {"Authorization": f"Bearer {API_KEY}"}}
    await assert_that_mistakes_get_400(
        stack.node, TextClient(http, stack.node.url, options), lab.release, MODEL, MAX_MODEL_LEN
    )
    assert stack.count_responses("5xx") == 0


def test_tool_calls_pass_the_context_length_without_a_rejected_request(stack, start_agent):
    rejected = stack.count_responses("4xx")
    for agent in [start_agent(program, "context", files=FILES_BEYOND_CONTEXT) for program in RECIPES]:
        assert agent.finishes(), agent.read_output()
    assert stack.count_responses("4xx") == rejected


def test_without_the_context_setting_codex_fails_and_claude_code_recovers_from_400(stack, start_agent):
    rejected = stack.count_responses("4xx")
    codex = start_agent("codex", "unset", files=FILES_BEYOND_CONTEXT, sets_context=False)
    claude = start_agent("claude", "unset", files=FILES_BEYOND_CONTEXT, sets_context=False)
    assert not codex.finishes()
    assert "maximum context length" in codex.read_output()
    assert claude.finishes(), claude.read_output()
    assert stack.count_responses("4xx") >= rejected + 2


def test_a_response_continues_after_its_rank_is_killed(stack, start_agent):
    (stack.faults / "midway").write_text("sleep 0.2")
    words = 300
    agents = [start_agent(program, "kill", words=words) for program in RECIPES]
    wait_until(lambda: all(stack.list_groups_that("began", agent) for agent in agents), 120)
    for group in stack.groups:
        if hit := [agent for agent in agents if group in stack.list_groups_that("began", agent)]:
            kill_rank(stack, group, hit)
    (stack.faults / "midway").unlink()
    for agent in agents:
        assert agent.finishes(), agent.read_output()
        assert len(stack.list_groups_that("began", agent)) == 1, "the agent has sent its request again"

    def list_resumed():
        # The kill may also interrupt the short request with which an agent gets a title.
        entries = read_access_log(stack.node.dir / "n0/log/requests")
        return [each["outcome"] for each in entries if each["was_resumed"] and each["events"] > words]

    wait_until(lambda: list_resumed() == ["completed"] * len(agents), report=list_resumed)


def kill_rank(stack, group, agents):
    """Return when a worker has resumed the response to each of these agents."""
    print(f"killing {group}, which responds to {[agent.name for agent in agents]}")
    os.killpg(stack.node.pids()[f"rank/{group}/0"], signal.SIGKILL)
    wait_until(lambda: all(stack.list_groups_that("resumed", agent) for agent in agents), READY_S)
