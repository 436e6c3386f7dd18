"""A node with a relay for tests that keep streams open while they run commands."""

import asyncio

from tests.support.commands import call_yrnode
from tests.support.relay import read_stream
from tests.support.relayed_node import FAKE, RelayedNode, relayed
from tests.support.revisions import SHORT_TRAFFIC_CHECK, change_file
from tests.support.waiting import until

GROUP = {**FAKE, "args": {**FAKE["args"], "max-num-seqs": 256}}
SHORT = {"model": "tiny", "prompt": "a", "max_tokens": 4, "ignore_eos": True}
LONG = {**SHORT, "max_tokens": 160}
"""It takes 8 s."""
QUICK_RESTARTS = {"max_delay": "1s", "group_max_delay": "1s"}


class ServingNode(RelayedNode):
    def wait_ready(self, seconds=90):
        self.wait_for_state(seconds=seconds)
        return super().wait_ready(seconds)

    async def call(self, *words, code=0):
        """Run a command in a thread, and return its stdout and stderr. Only one may run at a time."""
        done = await asyncio.to_thread(call_yrnode, *words, "--config", self.config, "--node", self.name)
        output = done.stdout + done.stderr
        assert done.returncode == code, f"{output}\n{self.tail()}"
        return done.stdout if "json" in words else output

    async def roll_out(self, changes, *options, code=0):
        change_file(self, changes)
        await asyncio.to_thread(self.wait_for_etcd)
        await self.call("apply", "--yes")
        return await self.call("rollout", *options, SHORT_TRAFFIC_CHECK, "--yes", code=code)

    async def begin_stream(self, http, body=LONG, **options):
        """Return the task that reads a stream, once that has its first events."""
        counts = []
        task = asyncio.create_task(read_stream(http, self.url, body, counts.append, **options))
        await until(lambda: len(counts) > 2 or task.done())
        return task


def serving(groups, router=None, **keys):
    """The arguments are those of `relayed`."""
    return relayed(groups, router, kind=ServingNode, restarts=QUICK_RESTARTS, **keys)


def is_whole(answer, body=LONG):
    return answer.error is None and answer.usage[1] == body["max_tokens"]
