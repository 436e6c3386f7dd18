"""A seeded storm of commands and faults hits a node with two replicas. No text is wrong, and the books are right.

A seed fixes the actions and their times. What they overlap with depends on the machine, so repeat a seed that fails.
"""

import asyncio
import contextlib
import json
import os
import random
import signal
import time
from collections import Counter
from dataclasses import dataclass

import aiohttp
import psutil
import pytest

from tests.support.access_log import read_access_log
from tests.support.relay import open_client, read_stream
from tests.support.relayed_node import FAKE, relayed
from tests.support.revisions import SHORT_TRAFFIC_CHECK, read_file
from tests.support.sdk_clients import KEY
from tests.support.tmpfs import mounted
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.slow, pytest.mark.timeout(900)]
GROUPS = ("blue", "green")
TEAMS = ("team-a", "team-b")
LENGTHS = (3, 20, 120)
CLIENTS = 10
MAX_PAUSE_S = 7.0
NEAR_S = 1.0
"""The clients and the relay see a request begin and end at slightly different times."""


@dataclass
class Sent:
    id: str
    team: str
    tokens: int
    began_at: float
    ended_at: float = 0.0
    is_completed: bool = False
    code: str = ""

    def overlaps(self, since, until):
        return self.began_at - NEAR_S <= until and since <= self.ended_at + NEAR_S


def send_signal(pid, number):
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, number)


class Storm:
    """The actions. Each runs in a thread of its own, and a command may fail."""

    def __init__(self, node, log_dir):
        self.node = node
        self.log_dir = log_dir
        self.crashed_at = []
        self.outputs = []

    async def blow(self, draw):
        """Begin each action once, and the two that disturb the relay most twice, in the seed's order."""
        actions = [self.roll_out, self.restart_group, self.revoke_key, self.kill_daemon, self.kill_rank]
        actions += [self.fill_log_dir, self.freeze, *2 * (self.restart_relay, self.kill_relay_process)]
        tasks = []
        for action in draw.sample(actions, len(actions)):
            await asyncio.sleep(draw.uniform(0.5, MAX_PAUSE_S))
            print(time.strftime("%T"), action.__name__)
            tasks.append(asyncio.create_task(asyncio.to_thread(action, random.Random(draw.random()))))
        await asyncio.gather(*tasks)

    def run(self, *arguments):
        done = self.node.cli(*arguments, "--yes", timeout=240)
        self.outputs.append(done.stderr)
        return done

    def add_key(self, name):
        done = self.node.wait("a key", lambda: self.run("keys", "add", name, "-o", "json").stdout)
        return json.loads(done)["key"]

    def find_pid(self, component):
        return self.node.wait(component, lambda: self.node.pids().get(component), 120)

    def roll_out(self, draw):
        changes = {f"groups.{name}.env.BUILD": str(draw.random()) for name in GROUPS}
        path = self.node.dir / "changed.yaml"
        path.write_text(str(read_file(self.node).changed(changes | {"router.relay.max_waiting": 999})))
        self.run("apply", str(path), "--rollout", SHORT_TRAFFIC_CHECK)

    def restart_group(self, draw):
        self.run("restart", draw.choice(GROUPS))

    def restart_relay(self, _):
        self.run("restart", "router")

    def revoke_key(self, _):
        self.node.wait("the revocation", lambda: self.run("keys", "revoke", "leaked").returncode == 0)

    def kill_daemon(self, draw):
        self.node.kill()
        time.sleep(draw.uniform(0, 5))
        self.node.start()

    def kill_rank(self, draw):
        send_signal(self.find_pid(f"rank/{draw.choice(GROUPS)}/0"), signal.SIGKILL)

    def kill_relay_process(self, draw):
        with contextlib.suppress(psutil.NoSuchProcess, IndexError):
            victim = draw.choice(psutil.Process(self.find_pid("router")).children())
            self.crashed_at.append(time.time())
            victim.kill()

    def fill_log_dir(self, draw):
        filler = self.log_dir / "filler"
        with contextlib.suppress(OSError):
            filler.write_bytes(bytes(16 << 20))
        time.sleep(draw.uniform(4, 12))
        filler.unlink()

    def freeze(self, draw):
        pid = self.find_pid(draw.choice(("etcd", "router", "rank/blue/0")))
        send_signal(pid, signal.SIGSTOP)
        time.sleep(draw.uniform(1, 8))
        send_signal(pid, signal.SIGCONT)


async def read_text(http, url, key, tokens, request_id="check"):
    body = {"model": "tiny", "prompt": "a", "max_tokens": tokens, "ignore_eos": True}
    return await read_stream(http, url, body, headers={"Authorization": f"Bearer {key}", "X-Request-Id": request_id})


async def send_requests(url, keys, whole, draw, is_over):
    """Return the requests of one client, which never repeats one. Assert that no text is wrong."""
    sent = []
    async with open_client() as http:
        while not is_over():
            request = Sent(f"storm-{draw.getrandbits(64):x}", draw.choice(TEAMS), draw.choice(LENGTHS), time.time())
            sent.append(request)
            with contextlib.suppress(aiohttp.ClientError):
                answer = await read_text(http, url, keys[request.team], request.tokens, request.id)
                request.is_completed = answer == whole[request.tokens]
                if not request.is_completed:
                    request.code = answer.error["code"]
                    assert whole[request.tokens].parts["text"].startswith(answer.parts["text"])
            request.ended_at = time.time()
            await asyncio.sleep(draw.choice((0, 0.1, 0.5, 2)))
    return sent


def assert_books_are_right(sent, storm):
    def may_have_crashed(request):
        return any(request.overlaps(at, at) for at in storm.crashed_at)

    failed = [each for each in sent if not each.is_completed]
    print(f"{len(sent)} requests, {len(failed)} failed")
    # A relay that lacks CPU time refuses requests by design.
    assert not [each for each in failed if each.code != "relay_saturated" and not may_have_crashed(each)]

    report = json.loads(storm.node.cli("requests", "-n", "10000", "-o", "json").stdout)
    records = [record for record in read_access_log(storm.log_dir) if record["id"].startswith("storm-")]
    outcomes = {record["id"]: record["outcome"] for record in records}
    assert len(outcomes) == len(records)
    for request in sent:
        if request.id in outcomes:
            assert (outcomes[request.id] == "completed") is request.is_completed, request
        else:
            assert any(request.overlaps(gap["since"], gap["until"]) for gap in report["gaps"]), request

    # The sums need no log. Only the tokens of a request that was open in a crashed process may be unknown.
    least, most = Counter(), Counter()
    for request in sent:
        is_cut = not request.is_completed and not request.code
        least[request.team] += request.tokens * (request.is_completed and not may_have_crashed(request))
        most[request.team] += request.tokens * (request.is_completed or is_cut)
    counted = {usage["key_name"]: usage["completion_tokens"] for usage in report["keys"]}
    assert all(0 < least[team] <= counted[team] <= most[team] for team in TEAMS), (least, counted, most)


@pytest.mark.parametrize("seed", [1, 2, 3])
async def test_no_text_is_wrong_and_every_request_is_accounted_for(seed):
    group = {**FAKE, "args": {**FAKE["args"], "max-num-seqs": 64}, "env": {"VLLM_API_KEY": KEY}}
    with relayed(dict.fromkeys(GROUPS, group), relay={"processes": 2}) as node:
        node.wait_for_state()
        url, log_dir = node.url, node.dir / "n0/log/requests"
        storm = Storm(node, log_dir)
        keys = {name: storm.add_key(name) for name in (*TEAMS, "leaked")}
        with mounted(log_dir, "8m"):
            async with open_client() as http:
                whole = {tokens: await read_text(http, url, KEY, tokens) for tokens in LENGTHS}
            assert [answer.usage[1] for answer in whole.values()] == list(LENGTHS)

            blowing = asyncio.create_task(storm.blow(random.Random(seed)))
            draws = [random.Random(f"{seed} {number}") for number in range(CLIENTS)]
            lists = await asyncio.gather(*(send_requests(url, keys, whole, draw, blowing.done) for draw in draws))
            await blowing
            node.wait_for_state()
            async with open_client() as http:
                assert (await read_text(http, url, keys["leaked"], 3)).status == 401
                assert await read_text(http, url, KEY, 3) == whole[3]
            # A relay that ends has written all its lines.
            assert storm.run("stop", "router").returncode == 0
            await until(lambda: node.component("router")["state"] == "stopped")
            assert_books_are_right([request for requests in lists for request in requests], storm)

        assert not [text for text in (*storm.outputs, node.output.read_text()) if "Traceback" in text]
        assert node.stop() == 0
        assert node.left() == []
