"""A new model and back, with two replicas, real cache workers and the real vllm-router."""

from __future__ import annotations

import re
import urllib.request
from contextlib import closing
from pathlib import Path

import pytest

from tests.node.revisions.blue_green import GROUPS, BlueGreen, in_both_groups
from tests.node.revisions.test_rolling_change import ROUTER, needs_router
from tests.programs.preflight.test_model_files import model as create_model
from tests.support.cluster_file import REMOVED
from tests.support.rank_client import ask
from tests.support.revisions import apply_changes, change_file, read_command_line, run_command
from tests.support.steady_client import SteadyClient
from tests.support.waiting import scale

pytestmark = [pytest.mark.slow, pytest.mark.heavy, pytest.mark.timeout(900), needs_router]
PROMPT = "the same words " * 700
_HITS = re.compile(r"^vllm:external_prefix_cache_hits_total\S* (\S+)", re.MULTILINE)


def count_hits(url: str) -> float:
    with urllib.request.urlopen(f"{url}/metrics", timeout=scale(60)) as page:
        return sum(map(float, _HITS.findall(page.read().decode())))


def is_prompt_cached(url: str) -> bool:
    """The prompts of yrnode's own checks are much shorter."""
    before = count_hits(url)
    tokens = ask(url, 60, prompt=PROMPT)["usage"]["prompt_tokens"]
    return count_hits(url) - before > tokens / 2


def list_models(nodes: BlueGreen) -> list[str]:
    pids = (pid for group in GROUPS for pid in nodes.pids(f"rank/{group}/0").values())
    return [re.findall(r" serve (\S+)", read_command_line(pid))[0] for pid in pids]


def check_new_model_and_back(nodes: BlueGreen, old: str, new: str) -> None:
    node, workers = nodes["n0"], nodes.pids("worker")
    first_file = node.config.read_text()
    blue = nodes.list_backends()["rank/blue/0"]
    assert not is_prompt_cached(blue)

    apply_changes(node, in_both_groups({"model": new}))
    assert "green will serve meanwhile" in run_command(node, "rollout", "blue")
    assert list_models(nodes) == [new, old]
    assert not is_prompt_cached(blue)
    with SteadyClient(nodes.get_router_url()) as client:
        nodes.wait("requests to both models", lambda: client.completed >= 30)
    client.assert_nothing_lost()
    run_command(node, "rollout")
    assert list_models(nodes) == [new, new]

    change_file(node, in_both_groups({"model": old.replace("/v1/", "/v2/")}))
    preview = run_command(node, "apply", "--dry-run")
    assert "hash seed of blue" in preview
    assert "empties the cache" not in preview

    node.config.write_text(first_file)
    output = run_command(node, "apply", "--rollout", timeout=360)
    assert "this file is revision 1, older than the current one" in output
    assert "OUTAGE" not in output
    assert list_models(nodes) == [old, old]
    assert is_prompt_cached(blue)
    assert nodes.pids("worker") == workers


def check_overwritten_model(nodes: BlueGreen, new: str) -> None:
    node, workers = nodes["n0"], nodes.pids("worker")
    apply_changes(node, in_both_groups({"model": new}))
    next(Path(new).glob("*.safetensors")).touch()
    nodes.wait("the changed file", lambda: "run yrnode apply again" in run_command(node, "rollout", "--dry-run"))
    assert "OUTAGE" not in run_command(node, "apply", "--rollout", timeout=360)
    assert not is_prompt_cached(nodes.list_backends()["rank/blue/0"])
    assert nodes.pids("worker") == workers
    assert "no change" in run_command(node, "apply")


def test_a_new_model_and_back_loses_no_request_and_no_block() -> None:
    with closing(BlueGreen(ROUTER, cache=True)) as nodes:
        old, new, _ = (str(create_model(nodes.dir / path)) for path in ("v1/glm", "glm-2", "v2/glm"))
        change_file(nodes["n0"], in_both_groups({"model": old}))
        nodes.start_serving()
        with nodes.expect_no_outage():
            check_new_model_and_back(nodes, old, new)
        with nodes.expect_no_outage():
            check_overwritten_model(nodes, new)
        output = apply_changes(nodes["n0"], in_both_groups({"args.served-model-name": REMOVED}))
        assert "requests for the model demo will fail" in output
