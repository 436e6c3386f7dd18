"""Send a prompt through any of the four APIs, and keep only the text of the response, also of a cancelled one."""

import asyncio
import json
import re
from collections import defaultdict
from dataclasses import dataclass, field

import aiohttp

from tests.support.streams import CHAT, MESSAGES, RESPONSES, TEXT

APIS = (CHAT, TEXT, MESSAGES, RESPONSES)
_LAST_EVENTS = ("message_stop", "response.completed", "response.incomplete")


def build_body(path, prompt, tokens, **fields):
    turns = [{"role": "user", "content": prompt}]
    bodies = {
        CHAT: {"messages": turns, "max_tokens": tokens},
        TEXT: {"prompt": prompt, "max_tokens": tokens},
        MESSAGES: {"messages": turns, "max_tokens": tokens},
        RESPONSES: {"input": prompt, "max_output_tokens": tokens, "store": False},
    }
    return {"model": "tiny", "temperature": 0, **bodies[path], **fields}


@dataclass
class Reply:
    texts: dict = field(default_factory=lambda: defaultdict(str))
    """By the index of the choice."""
    is_complete: bool = False
    is_cancelled: bool = False
    error: str = ""

    def add(self, event):
        """Add an event of a stream, or a whole response."""
        self.error += str(event.get("error") or "")
        self.is_complete |= event.get("type") in _LAST_EVENTS
        for choice in event.get("choices", ()):
            message = choice.get("delta") or choice.get("message") or {}
            self.texts[choice["index"]] += choice.get("text") or message.get("content") or ""
        if event.get("type") == "content_block_delta":
            self.texts[0] += event["delta"]["text"]
        if event.get("type") == "response.output_text.delta":
            self.texts[0] += event["delta"]
        for item in (event, *event.get("output", ())):
            for part in item.get("content", ()):
                self.texts[0] += part["text"]


@dataclass(frozen=True)
class TextClient:
    """A client of one relay or rank. `options`: those of aiohttp for each request."""

    http: aiohttp.ClientSession
    url: str
    options: dict = field(default_factory=dict)

    def post(self, path, body):
        return self.http.post(self.url + path, json=body, **self.options)

    async def send(self, path, body, cancel_after_s=None):
        reply = Reply()
        try:
            await asyncio.wait_for(self._read(path, body, reply), cancel_after_s)
        except asyncio.TimeoutError:
            reply.is_cancelled = True
        return reply

    async def _read(self, path, body, reply):
        try:
            async with self.post(path, body) as response:
                if response.status != 200:
                    reply.error = f"{response.status} {await response.text()}"
                elif body.get("stream"):
                    async for line in response.content:
                        reply.is_complete |= line.startswith(b"data: [DONE]")
                        if line.startswith(b"data: {"):
                            reply.add(json.loads(line[5:]))
                else:
                    reply.add(await response.json(content_type=None))
                    reply.is_complete = True
        except (aiohttp.ClientError, asyncio.TimeoutError) as error:
            reply.error = repr(error)

    async def read_metric(self, name, label=""):
        """Return the sum of a rank's series that have this text in their labels."""
        async with self.http.get(f"{self.url}/metrics", **self.options) as response:
            values = re.findall(rf"(?m)^vllm:{name}\{{.*{label}.*\}} (\S+)$", await response.text())
        assert values, f"{self.url} has no metric {name}"
        return sum(map(float, values))
