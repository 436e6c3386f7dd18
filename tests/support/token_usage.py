"""Send requests of every API, and compare the tokens in the access log with the `usage` that the client has got."""

import json
import secrets
from dataclasses import dataclass, field
from pathlib import Path

import aiohttp

from tests.support.access_log import read_access_log
from tests.support.streams import CHAT, MESSAGES, RESPONSES, TEXT
from tests.support.waiting import until

APIS = (TEXT, CHAT, MESSAGES, RESPONSES)
COMPLETION_TOKENS = 12


def create_prompt():
    """A new text of several blocks."""
    return f"{secrets.token_hex(8)} " + "one two three four " * 100


def build_request(path, prompt, tokens=COMPLETION_TOKENS, **fields):
    if path == RESPONSES:
        return {"model": "tiny", "temperature": 0, "input": prompt, "max_output_tokens": tokens, **fields}
    given = {"prompt": prompt} if path == TEXT else {"messages": [{"role": "user", "content": prompt}]}
    return {"model": "tiny", "temperature": 0, "max_tokens": tokens, **given, **fields}


def ask_for_usage(path):
    return {"stream": True, **({"stream_options": {"include_usage": True}} if path in (TEXT, CHAT) else {})}


def read_usage(text):
    """Return the prompt, cached and completion tokens of a response or a stream, as an SDK's user adds them up."""
    lines = [line.removeprefix("data: ") for line in text.splitlines() if line.startswith(("{", "data: {"))]
    *_, usage = filter(None, (each.get("response", each).get("usage") for each in map(json.loads, lines)))
    details = usage.get("prompt_tokens_details") or usage.get("input_tokens_details") or {}
    in_cache = usage.get("cache_read_input_tokens", 0) + usage.get("cache_creation_input_tokens", 0)
    return (
        usage["prompt_tokens"] if "prompt_tokens" in usage else usage["input_tokens"] + in_cache,
        details.get("cached_tokens", usage.get("cache_read_input_tokens")),
        usage.get("completion_tokens", usage.get("output_tokens")),
    )


def read_counts(entry):
    return entry["prompt_tokens"], entry["cached_tokens"], entry["completion_tokens"]


@dataclass
class UsageClient:
    """A client of a relay whose access log is in `log_dir`."""

    http: aiohttp.ClientSession
    url: str
    log_dir: Path
    headers: dict = field(default_factory=dict)
    logged: list = field(default_factory=list)
    """The counts that the log has for each of its requests."""

    async def send(self, path, body, leaves_after=None):
        """Return the response's text and the logged counts. `leaves_after`: the events after which it cancels."""
        name = secrets.token_hex(8)
        headers = {**self.headers, "X-Request-Id": name}
        async with self.http.post(self.url + path, json=body, headers=headers) as response:
            assert response.status == 200, await response.text()
            if leaves_after is None:
                text = await response.text()
            else:
                text = "".join([(await response.content.readuntil(b"\n\n")).decode() for _ in range(leaves_after)])
                response.close()
        assert "yr1" not in text
        assert "yrnode" not in text + repr(response.raw_headers)

        def find_entries():
            return [entry for entry in read_access_log(self.log_dir) if entry["id"] == name]

        await until(find_entries)
        [entry] = find_entries()
        self.logged.append(read_counts(entry))
        print(path, {key: body[key] for key in body.keys() & {"stream", "stream_options", "n"}}, self.logged[-1])
        return text, self.logged[-1]

    async def compare(self, path, body):
        """Assert that the log has the response's usage, and the cached tokens in any case. Return the counts."""
        text, logged = await self.send(path, body)
        prompt, cached, completion = read_usage(text)
        assert logged == (prompt, logged[1] or 0 if cached is None else cached, completion), text[-600:]
        return logged

    async def assert_counts_of_api(self, path):
        """A prompt is new in the first request, and cached in all later ones."""
        prompt = create_prompt()
        first = await self.compare(path, build_request(path, prompt))
        again = await self.compare(path, build_request(path, prompt))
        assert first[1] == 0 < again[1] < again[0] == first[0]
        assert await self.compare(path, build_request(path, prompt, **ask_for_usage(path))) == again
        text, logged = await self.send(path, build_request(path, prompt, stream=True))
        assert logged == again
        assert path in (MESSAGES, RESPONSES) or "prompt_tokens" not in text
        text, logged = await self.send(path, build_request(path, prompt, 3000, stream=True), leaves_after=20)
        assert logged[:2] == again[:2]
        assert 15 <= logged[2] < 3000
