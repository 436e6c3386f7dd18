"""Faults of the external cache cost only hits: a real model gives the same texts through the relay."""

import contextlib
import itertools
import json
import os
import signal
import urllib.request
import uuid
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from tests.support import load_faults
from tests.support.chat_model import add_plugin, model_cluster
from tests.support.waiting import wait_until
from yrnode.demo.client import open_url, request_chat
from yrnode.demo.model_showcase import MIN_HIT_SHARE, create_inventory_prompt

pytestmark = [pytest.mark.vllm, pytest.mark.heavy, pytest.mark.timeout(1200)]

QUESTIONS = ("Repeat the first two lines of the inventory.", "List the shops and their goods.", "Summarize it.")
TOKENS = 32
SEEDS = itertools.count(100)


def add_faults(data, directory):
    add_plugin(directory, "load_faults", Path(load_faults.__file__).read_text())
    for group in data["groups"].values():
        group["env"]["LOAD_FAULT_FILE"] = str(directory / "fault")
        # It adds /reset_prefix_cache.
        group["env"]["VLLM_SERVER_DEV_MODE"] = "1"


@pytest.fixture(scope="module")
def cluster():
    with model_cluster(add_faults) as running:
        yield running


def empty_local_caches(cluster):
    def try_reset(url):
        with open_url(urllib.request.Request(f"{url}/reset_prefix_cache", method="POST")) as response:
            return json.load(response)["success"]

    for url in cluster.rank_urls.values():
        # vLLM refuses while a request has blocks, such as a probe of yrnode.
        wait_until(partial(try_reset, url), 120)


def request_all(url, prompts, **fields):
    with ThreadPoolExecutor() as pool:
        return list(pool.map(lambda prompt: request_chat(url, prompt, TOKENS, **fields), prompts))


def store_prompts(cluster):
    """Return new prompts with a common beginning that only the external cache has, and their right texts."""
    seed = next(SEEDS)
    prompts = [create_inventory_prompt(seed, question) for question in QUESTIONS]
    first, second = cluster.rank_urls.values()
    with ThreadPoolExecutor() as pool:
        stored = pool.submit(request_chat, second, prompts[0], 1)
        # With a salt of its own, the reference shares no block with the other requests.
        references = request_all(first, prompts, cache_salt=uuid.uuid4().hex)
    assert (stored.result().cached_tokens, min(each.cached_tokens for each in references)) == (0, 0)
    empty_local_caches(cluster)
    return prompts, [each.text for each in references]


def has_hit(response):
    return response.cached_tokens >= MIN_HIT_SHARE * response.prompt_tokens


def shares_blocks(cluster):
    """Return whether each replica loads what the other one has computed."""
    for first, second in itertools.permutations(cluster.rank_urls.values()):
        prompt = create_inventory_prompt(next(SEEDS))
        computed, loaded = (request_chat(url, prompt, TOKENS) for url in (first, second))
        assert loaded.text == computed.text
        if not has_hit(loaded):
            return False
    return True


def count_retried(cluster):
    counts = cluster.daemon.get_json("/traffic")["relays"]["n0"]
    return counts["delayed"] + counts["resumed"]


@contextlib.contextmanager
def load_fault(cluster, name):
    """Yield the file that exists once a load has got the fault. Afterwards, check that the cluster has recovered."""
    trigger = cluster.dir / "fault"
    taken = trigger.with_suffix(load_faults.TAKEN_SUFFIX)
    taken.unlink(missing_ok=True)
    retried = count_retried(cluster)
    trigger.write_text(name)
    yield taken
    assert not trigger.exists(), "no load has got the fault"
    wait_until(lambda: count_retried(cluster) > retried, report=lambda: "the fault has failed no request")
    wait_until(lambda: shares_blocks(cluster), 180)
    components = cluster.status()["components"]
    assert [components[rank]["restarts"] for rank in cluster.rank_urls] == [0, 0]


def assert_right_texts(cluster, prompts, texts):
    """Send the prompts through the relay. Then each replica gets them, since a wrong block may remain in a cache."""
    for url in (cluster.relay_url, *cluster.rank_urls.values()):
        assert [each.text for each in request_all(url, prompts)] == texts


def test_without_a_fault_the_blocks_are_loaded_and_the_texts_are_the_same(cluster):
    prompts, texts = store_prompts(cluster)
    responses = request_all(cluster.relay_url, prompts)
    assert [each.text for each in responses] == texts
    assert all(map(has_hit, responses))
    assert len(set(texts)) > 1


@pytest.mark.parametrize("fault", ["fail", "evict 0", "evict 5"])
def test_a_load_that_fails_or_lacks_a_block_changes_no_text(cluster, fault):
    prompts, texts = store_prompts(cluster)
    with load_fault(cluster, fault):
        assert_right_texts(cluster, prompts, texts)


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
def test_a_worker_that_is_lost_during_a_load_changes_no_text(cluster, number):
    prompts, texts = store_prompts(cluster)
    worker = cluster.status()["components"]["worker"]["pid"]
    with load_fault(cluster, "pause") as paused, ThreadPoolExecutor() as pool:
        responses = pool.submit(request_all, cluster.relay_url, prompts)
        wait_until(paused.exists)
        os.kill(worker, number)
        paused.unlink()
        assert [each.text for each in responses.result()] == texts
        assert_right_texts(cluster, prompts, texts)
        wait_until(lambda: cluster.status()["components"]["worker"]["pid"] not in (None, worker), 180)


def test_a_forward_pass_that_raises_leaves_no_block_in_the_cache(cluster):
    """It ends an engine, so this test is the last one."""
    prompt = create_inventory_prompt(next(SEEDS))
    reference = request_chat(cluster.relay_url, prompt, TOKENS, cache_salt=uuid.uuid4().hex)
    trigger = cluster.dir / "fault"
    trigger.write_text("raise")
    retried = request_chat(cluster.relay_url, prompt, TOKENS)
    assert not trigger.exists(), "no forward pass has got the fault"
    assert (retried.text, retried.cached_tokens) == (reference.text, 0)
