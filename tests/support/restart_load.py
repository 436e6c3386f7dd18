"""Restart a node's relay while the packages of OpenAI and Anthropic stream through it, without retries."""

import asyncio
import itertools
import json
import time
import uuid
from collections import Counter

from tests.support.sdk_clients import open_sdks
from tests.support.streams import CHAT, MESSAGES
from tests.support.waiting import until

SHORT_TOKENS = 3


async def restart_under_load(
    node, target, restarts, streams, tokens, rate, ca=None, after_restart=lambda number: None, model="tiny"
):
    """Assert that each answer equals an undisturbed one, and is in the access log once. Return the log's records.

    `streams` clients repeat a request of `tokens`, and `rate` short requests begin each second.
    """
    numbers = itertools.count()
    sent, failed = [], []

    def create_body(length):
        messages = [{"role": "user", "content": "1 2 3"}]
        return {"model": model, "max_tokens": length, "messages": messages, "ignore_eos": True}

    async def send(path, length):
        sent.append(f"load-{uuid.uuid4().hex}")
        return await read(path, create_body(length), extra_headers={"X-Request-Id": sent[-1]})

    async def ask(length):
        number = next(numbers)
        path = (CHAT, MESSAGES)[number % 2]
        try:
            answer = await send(path, length)
        except Exception as e:
            answer = e
        if answer != whole[path, length]:
            failed.append((number, answer))

    async def repeat_long(delay_s):
        await asyncio.sleep(delay_s)
        while not restarting.done():
            await ask(tokens)

    async def send_short():
        tasks = []
        began_at = time.monotonic()
        while not restarting.done():
            tasks.append(asyncio.create_task(ask(SHORT_TOKENS)))
            await asyncio.sleep(began_at + len(tasks) / rate - time.monotonic())
        await asyncio.gather(*tasks)

    def restart():
        for number in range(restarts):
            # Each relay serves for a while, so that it has streams and idle connections.
            count = len(sent) + streams + 3 * rate
            node.wait("requests", lambda count=count: len(sent) >= count)
            pid = node.pids()[target]
            done = node.cli("restart", target, "--yes")
            assert done.returncode == 0, done.stdout + done.stderr
            assert node.pids()[target] != pid
            after_restart(number)

    def read_log():
        lines = (line for path in node.dir.rglob("access.jsonl*") for line in path.read_text().splitlines())
        return [record for record in map(json.loads, lines) if record["id"].startswith("load-")]

    async with open_sdks(node.status()["router"]["url"], ca) as read:
        kinds = list(itertools.product((CHAT, MESSAGES), (tokens, SHORT_TOKENS)))
        answers = await asyncio.gather(*itertools.starmap(send, kinds))
        whole = dict(zip(kinds, answers, strict=True))
        restarting = asyncio.create_task(asyncio.to_thread(restart))
        await asyncio.gather(send_short(), *(repeat_long(number / rate) for number in range(streams)))
    print(f"{len(sent)} requests during {restarts} restarts; failed or unequal: {len(failed)}")
    assert not failed, failed[:3]
    await restarting
    await until(lambda: len(read_log()) >= len(sent))
    assert Counter(record["id"] for record in read_log()) == Counter(sent)
    return read_log()
