"""Write docs/page.png: the web page of a node while clients use three replicas of the fake vLLM behind the relay.

`make examples` runs it, with the chromium in PATH and a Chinese font. The column headings of the picture's table
go to a text file, so that a test can compare them with those of the product.
"""

from __future__ import annotations

import asyncio
import base64
import itertools
import random
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

from docs.examples import READY_TIMEOUT_S, Nodes, wait_until
from tests.api.browser import chromium
from yrnode.demo.client import request_chat
from yrnode.demo.stack import DemoStack

PICTURE = Path(__file__).parent / "page.png"
HEADINGS = Path(__file__).parent / "page-headings.txt"
REPLICAS = ("replica1", "replica2", "replica3")
CLIENTS = 6
TRAFFIC_S = 180.0
"""Long enough for a few points in each plot."""
WIDTH, HEIGHT = 1180, 790
_READ_HEADINGS = "[...document.querySelectorAll('.traffic tr:first-child th')].map((th) => th.textContent)"


def use_replicas(data: Any) -> None:
    """Replace the demo's group. Its two ranks and the relay have three ports in a row, and the worker a fourth."""
    first_port = data["groups"]["serve"]["port"]
    data["router"].update(port=data["datasystem"]["port"], groups=list(REPLICAS))
    data["datasystem"] = False
    data["groups"] = {
        name: {
            "ranks": {"n0": 1},
            "devices": {"n0": [number]},
            "port": first_port + number,
            "model": "demo",
            "args": {"served-model-name": "demo", "fake-token-time": 0.03},
        }
        for number, name in enumerate(REPLICAS)
    }


def send_requests(url: str, until: float, client: int) -> None:
    lengths = random.Random(client)  # noqa: S311  not a secret
    for number in itertools.takewhile(lambda _: time.monotonic() < until, itertools.count()):
        request_chat(url, f"question {number} of client {client}", lengths.randint(20, 80), ignore_eos=True)


async def take_screenshot(url: str) -> list[str]:
    """Write the picture of the page's first screen, and return the column headings of its table of traffic."""
    async with chromium() as tab:
        await tab.size(WIDTH, HEIGHT)
        await tab.call("Emulation.setScrollbarsHidden", hidden=True)
        await tab.go(url)
        await tab.until(f"{_READ_HEADINGS}.length")
        picture = await tab.call("Page.captureScreenshot")
        PICTURE.write_bytes(base64.b64decode(picture["data"]))
        return list(await tab.run(_READ_HEADINGS))


def main() -> None:
    stack = DemoStack(has_relay=True)
    with stack.edit_file() as data:
        use_replicas(data)
    try:
        stack.start()
        wait_until(Nodes(stack).are_ready, READY_TIMEOUT_S, "the start")
        send = partial(send_requests, f"http://127.0.0.1:{data['router']['port']}", time.monotonic() + TRAFFIC_S)
        with ThreadPoolExecutor(CLIENTS) as clients:
            results = clients.map(send, range(CLIENTS))
            time.sleep(TRAFFIC_S - 10)
            headings = asyncio.run(take_screenshot(f"http://{data['api']['listen']}/"))
            list(results)
    finally:
        stack.stop()
        stack.remove()
    HEADINGS.write_text("".join(f"{heading}\n" for heading in headings), "utf-8")


if __name__ == "__main__":
    main()
