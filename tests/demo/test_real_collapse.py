"""Two busy replicas of a real model raise no alarm, and one that is corrupted loses its clients.

The checks have their default settings. YRNODE_TEST_HEALTHY_S lengthens the time before the fault.
"""

import contextlib
import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support import vllm, weight_faults
from tests.support.access_log import read_access_log
from tests.support.chat_model import add_plugin, model_cluster
from tests.support.false_alarms import HEALTHY_S, assert_no_problem
from tests.support.waiting import wait_until
from yrnode.demo.client import request_chat

pytestmark = [pytest.mark.vllm, pytest.mark.heavy, pytest.mark.timeout(1800 + HEALTHY_S)]

PROMPTS = [
    f"Describe {thing} in one sentence." for thing in ("rain", "a cat", "bread", "a river", "Rome", "chess", "tea")
]
TOKENS = 12
CLIENTS = 4
PAUSE_S = 0.5
MIN_HEALTHY_S = 60
"""In this time, the model passes enough probes for them to count."""


def add_faults(data, directory):
    add_plugin(directory, "weight_faults", Path(weight_faults.__file__).read_text())
    for name, group in data["groups"].items():
        group["env"]["WEIGHT_FAULT_FILE"] = str(directory / f"corrupt-{name}")


@contextlib.contextmanager
def send_traffic(url):
    """Yield a growing list with the beginning of each request, and whether its text was right. None may fail."""
    texts = {prompt: request_chat(url, prompt, TOKENS).text for prompt in PROMPTS}
    results, done = [], threading.Event()

    def send(first):
        for prompt in itertools.islice(itertools.cycle(PROMPTS), first, None):
            if done.wait(PAUSE_S):
                return
            began_at = time.time()
            results.append((began_at, request_chat(url, prompt, TOKENS).text == texts[prompt]))

    with ThreadPoolExecutor(CLIENTS) as pool:
        clients = [pool.submit(send, number) for number in range(CLIENTS)]
        try:
            yield results
        finally:
            done.set()
    for client in clients:
        client.result()


def write_document(colour):
    """Return a prompt that fills several KV blocks."""
    facts = " ".join(f"The {colour} house number {number} has a {colour} door." for number in range(30))
    return f"{facts} What colour are the doors?"


def list_attempts(cluster, group, generation):
    """Return when the relay has sent requests to this generation of the group."""
    entries = read_access_log(cluster.dir / "log/requests")
    attempts = ((entry, attempt) for entry in entries for attempt in entry["attempts"])
    return [
        entry["time"] + attempt["began_s"]
        for entry, attempt in attempts
        if (attempt["group"], attempt["generation"]) == (group, generation)
    ]


def list_events(cluster, kind):
    return [event for event in cluster.daemon.get_json("/events?since=0") if event["type"] == kind]


def test_busy_replicas_raise_no_alarm_and_a_corrupted_one_loses_its_clients():
    with model_cluster(add_faults) as cluster, send_traffic(cluster.relay_url) as results:
        assert_no_problem([cluster.status], max(HEALTHY_S, MIN_HEALTHY_S))
        served = {group: len(list_attempts(cluster, group, 1)) for group in ("blue", "green")}
        print(f"healthy: {len(results)} requests, by replica {served}")
        assert all(served.values())
        assert all(is_right for _, is_right in results)
        assert not list_events(cluster, "group-restarting") + list_events(cluster, "backend-removed")

        corrupted_at = time.time()
        (cluster.dir / "corrupt-green").touch()
        blue, green = cluster.rank_urls.values()
        spoiled = request_chat(green, write_document("blue"), TOKENS).text
        wait_until(lambda: list_events(cluster, "group-restarting"), 300)
        wait_until(lambda: len(list_events(cluster, "backend-added")) > len(served), vllm.READY_S, pause_s=2)
        found_at = list_events(cluster, "unhealthy")[0]["at"]
        removed_at = list_events(cluster, "backend-removed")[0]["at"]
        last_at = max(list_attempts(cluster, "green", 1))
        wrong = [began_at for began_at, is_right in results if not is_right]
        back_at = list_events(cluster, "backend-added")[-1]["at"]
        times = {"found": found_at, "last request": last_at, "out of the router": removed_at, "back": back_at}
        print(*(f"{name} after {at - corrupted_at:.1f} s" for name, at in times.items()), sep=", ")
        print(f"{len(wrong)} wrong responses")
        assert wrong, "no client has met the fault"
        assert last_at <= removed_at
        # The relay keeps the clients' conversations on the replica to which they have moved.
        texts = [request_chat(url, PROMPTS[0], TOKENS).text for url in cluster.rank_urls.values()]
        assert texts[0] == texts[1]
        assert all(is_right for began_at, is_right in results if began_at > removed_at)
        restarts = [(event["target"], event["reason"]) for event in list_events(cluster, "group-restarting")]
        assert restarts == [("green", "model-collapsed")]

        # The corrupted replica has saved the document's blocks in the external cache.
        right = request_chat(blue, write_document("blue"), TOKENS, cache_salt="uncached").text
        assert spoiled != right
        assert [request_chat(url, write_document("blue"), TOKENS).text for url in (blue, green)] == [right, right]
        request_chat(blue, write_document("red"), TOKENS)
        assert request_chat(green, write_document("red"), TOKENS).cached_tokens, "the replicas share no blocks"
