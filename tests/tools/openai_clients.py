"""`python openai_clients.py URL REQUEST STOP_FILE`: eight clients of `openai` stream until the file exists.

Prints how often each answer or error came.
"""

import asyncio
import json
import os
import sys
import time
from collections import Counter

import openai

CLIENTS = 8
MAX_S = 3000


async def main(url, request, stop_file):
    client = openai.AsyncOpenAI(base_url=url, api_key="none", max_retries=0, timeout=30)
    outcomes = Counter()
    deadline = time.monotonic() + MAX_S

    async def read_answer(user):
        chunks = [chunk async for chunk in await client.chat.completions.create(**request, stream=True, user=user)]
        calls = (call.function for chunk in chunks for call in chunk.choices[0].delta.tool_calls or ())
        text = "".join((call.name or "") + (call.arguments or "") for call in calls)
        return f"{len({chunk.id for chunk in chunks})} ID, {chunks[-1].choices[0].finish_reason}: {text}"

    async def repeat(number):
        while True:
            try:
                outcome = await read_answer(f"client {number}")
            except Exception as e:
                outcome = f"{type(e).__name__}: {e}"
            outcomes[outcome] += 1
            if os.path.exists(stop_file) or time.monotonic() > deadline:
                return

    await asyncio.gather(*map(repeat, range(CLIENTS)))
    print(json.dumps(outcomes))


asyncio.run(main(sys.argv[1], json.loads(sys.argv[2]), sys.argv[3]))
