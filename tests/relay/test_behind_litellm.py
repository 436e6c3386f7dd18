"""The manual's recipe for quotas, with the real LiteLLM in front of a node. Its namespace has no other network."""

import json
import os
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import netns
from tests.support.ascend_cluster import running
from tests.support.cluster_file import cluster_file
from tests.support.pages import ROOT, read_code_block
from tests.support.streams import CHAT
from tests.support.token_usage import APIS, ask_for_usage, build_request, create_prompt, read_usage

PAGE = ROOT / "docs/guides/usage.md"
SECTION = "Quotas with LiteLLM"
RELEASE = "1.117.1"
LITELLM = Path(os.environ.get("YRNODE_LITELLM", ROOT / f".versions/litellm-{RELEASE}/bin/litellm"))
GATEWAY = "http://127.0.0.1:4000"
OFFLINE = {"LITELLM_LOCAL_MODEL_COST_MAP": "True", "LITELLM_LOCAL_ANTHROPIC_BETA_HEADERS": "True"}

pytestmark = [
    pytest.mark.slow,
    pytest.mark.foreign,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not LITELLM.exists(), reason=f"run: make .versions/litellm-{RELEASE}/.done"),
]


@pytest.fixture(scope="module")
def node():
    group = {"ranks": {"n0": 1}, "model": "glm5", "port": 6600, "env": {"VLLM_API_KEY": "sk-of-the-cluster"}}
    router = {"node": "n0", "port": 8000, "kind": "relay", "groups": ["serve"]}
    with running(cluster_file(1, at=netns.address, first=7000, groups={"serve": group}, router=router), 1) as cluster:
        yield cluster["n0"]


@pytest.fixture(scope="module")
def team_keys(node, tmp_path_factory):
    """Run the recipe, and return the key that each team has for LiteLLM."""
    directory = tmp_path_factory.mktemp("litellm")
    assert f"litellm[proxy]=={RELEASE}" in PAGE.read_text()
    settings = read_code_block(PAGE, SECTION, "yaml").replace("10.0.0.10", netns.address(0))
    (directory / "litellm.yaml").write_text(settings)
    (directory / "teams.py").write_text(read_code_block(PAGE, SECTION, "python"))
    yrnode = f'{shlex.quote(str(node.program))} "$@" --config {node.config} --node n0'
    litellm = f'echo "$TEAM_KEY_A $TEAM_KEY_B" > team-keys; {shlex.quote(str(LITELLM))} "$@"'
    script = f"yrnode() {{ {yrnode}; }}\nlitellm() {{ {litellm}; }}\n{read_code_block(PAGE, SECTION, 'bash')}"
    env = {**os.environ, **OFFLINE, "YRNODE_NODE": "n0"}
    command = [*node.namespace.prefix, "bash", "-ec", script]
    with subprocess.Popen(command, cwd=directory, env=env, stdout=sys.stderr, start_new_session=True) as process:
        try:
            node.wait("LiteLLM", lambda: process.poll() or node.request(f"{GATEWAY}/health/liveliness")[0], 300)
            yield dict(zip(("team-a", "team-b"), (directory / "team-keys").read_text().split(), strict=True))
        finally:
            os.killpg(process.pid, signal.SIGKILL)


def send(node, key, path, prompt, **fields):
    body = build_request(path, prompt, **{"model": "glm5", **fields})
    return node.request(GATEWAY + path, body, headers={"Authorization": f"Bearer {key}"})


def read_sums(node, team):
    keys = json.loads(node.cli("requests", "--key", team, "-o", "json").stdout)["keys"]
    return [(each["requests"], each["prompt_tokens"], each["completion_tokens"]) for each in keys]


def test_a_team_keeps_its_name_and_its_tokens_on_all_apis(node, team_keys):
    counts = []
    for path in APIS:
        for fields in ({}, ask_for_usage(path)):
            status, text = send(node, team_keys["team-a"], path, create_prompt(), **fields)
            assert status == 200, (path, text)
            counts.append(read_usage(text))
    prompt, _, completion = zip(*counts, strict=True)
    node.wait("the sums", lambda: read_sums(node, "team-a") == [(len(counts), sum(prompt), sum(completion))])
    assert read_sums(node, "team-b") == []


def test_a_team_keeps_its_cache(node, team_keys):
    def read_hits():
        latest = json.loads(node.cli("requests", "-n", "3", "-o", "json").stdout)["latest"]
        return [(each["key_name"], each["cached_tokens"] > 0) for each in reversed(latest)]

    prompt = create_prompt()
    for team in ("team-a", "team-a", "team-b"):
        assert send(node, team_keys[team], CHAT, prompt)[0] == 200
    node.wait("the hits", lambda: read_hits() == [("team-a", False), ("team-a", True), ("team-b", False)])


def test_a_team_cannot_use_the_entry_of_another_and_a_wrong_key_gets_401(node, team_keys):
    assert 400 <= send(node, team_keys["team-b"], CHAT, "Hello", model="glm5-team-a")[0] < 500
    assert send(node, "sk-wrong", CHAT, "Hello")[0] == 401


def test_a_team_above_its_quota_gets_429_and_the_other_one_is_served(node, team_keys):
    """These are fewer requests than its limit, with more tokens."""
    statuses = [send(node, team_keys["team-b"], CHAT, create_prompt() * 4)[0] for _ in range(40)]
    assert (statuses[0], set(statuses)) == (200, {200, 429})
    assert send(node, team_keys["team-a"], CHAT, "Hello")[0] == 200
