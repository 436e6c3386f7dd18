"""While the cause of a crash is open, no request waits beside a free replica, and a poison request gains nothing."""

import asyncio
import time

import pytest

from tests.relay.test_relay import WHOLE, count_up
from tests.relay.test_retries import ENGINE_DEAD, create_error, get_group, read_prompt, relay_before_ranks
from tests.support.waiting import until
from yrnode.relay.diagnosis import CRASH_REPORT_S, SLOW_REMOVAL_S

GROUPS = ("blue", "green", "red", "white", "black")


class Replicas:
    """Each dies of the prompt `poison`, and never restarts. The daemon reports the cause after a delay."""

    def __init__(self, cause, delay_s):
        self.relay = None
        self.dead = []
        self._cause = cause
        self._delay_s = delay_s
        self._reports = []

    async def handle(self, request):
        group = get_group(request)
        if group not in self.dead and self.is_deadly(await read_prompt(request)):
            self.dead.append(group)
            self._reports.append(asyncio.create_task(self._report(group)))
        if group in self.dead:
            return create_error(message=ENGINE_DEAD)
        return await count_up(request, group=group.encode())

    def is_deadly(self, prompt):
        return prompt == "poison"

    async def _report(self, group):
        await asyncio.sleep(0.2)
        backends = [each for each in self.relay.state["backends"] if each["group"] != group]
        await self.relay.publish(groups=[each["group"] for each in backends], backends=backends)
        # Without etcd, or while healing is paused, the group only leaves the router.
        if self._cause:
            await self._remove(group, "unknown")
            await asyncio.sleep(self._delay_s)
            await self._remove(group, self._cause)

    async def _remove(self, group, cause):
        removal = {"group": group, "cause": cause, "incident": f"{group}/2"}
        await self.relay.publish(departures=self.relay.state["departures"] | {group: removal})

    def close(self):
        for report in self._reports:
            report.cancel()


@pytest.mark.parametrize("cause", ["unknown", None], ids=["a blocked restart", "no restart"])
async def test_young_requests_move_to_a_free_replica(cause):
    replicas = Replicas(cause, 0)
    replicas.is_deadly = lambda _: not replicas.dead
    async with relay_before_ranks(replicas.handle, GROUPS[:2]) as replicas.relay:
        began_at = time.monotonic()
        answers = await asyncio.gather(*(replicas.relay.stream(prompt=str(number)) for number in range(12)))
        assert time.monotonic() - began_at < CRASH_REPORT_S / 2
    assert ([answer.parts for answer in answers], len(replicas.dead)) == ([WHOLE] * 12, 1)


@pytest.mark.parametrize("delay_s", [1, SLOW_REMOVAL_S + 3])
async def test_a_poison_request_with_a_late_error_and_its_copies_crash_two_engines(delay_s):
    replicas = Replicas("raised", delay_s)
    async with relay_before_ranks(replicas.handle, GROUPS, processes=2) as replicas.relay:
        copies = []
        for crashes in (0, 1, 2):
            await until(lambda crashes=crashes: len(replicas.dead) >= crashes)
            copies.append(replicas.relay.stream(prompt="poison"))
        assert [answer.error["code"] for answer in await asyncio.gather(*copies)] == ["deadly_request"] * 3
        replicas.close()
    assert len(replicas.dead) == 2


async def test_a_suspect_that_waits_for_its_cause_delays_no_other_request():
    async def handle(request):
        prompt = await read_prompt(request)
        if prompt == "other" and not broken:
            broken.append(prompt)
            return await count_up(request, 10, get_group(request).encode())
        return await replicas.handle(request)

    broken = []
    replicas = Replicas("unknown", 0)
    async with relay_before_ranks(handle, GROUPS) as replicas.relay:
        copies = [replicas.relay.stream(prompt="poison")]
        await until(lambda: len(replicas.dead) == 2, CRASH_REPORT_S / 2)
        copies.append(replicas.relay.stream(prompt="poison"))
        # Its replay needs a permit.
        assert (await asyncio.wait_for(replicas.relay.stream(prompt="other"), CRASH_REPORT_S / 2)).parts == WHOLE
        await asyncio.sleep(1)
        assert len(replicas.dead) == 2
        for copy in copies:
            copy.cancel()
