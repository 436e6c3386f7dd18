"""The fake sample proxy with faults: the file `0.router` in `--fake-faults`, with the effects of the place `api`.

As the real proxy does, it cancels abandoned requests.
"""

from __future__ import annotations

import argparse
import asyncio

from aiohttp import web

from tests.support.ascend_proxy import Proxy
from yrnode.fake_vllm.faults import Faults


class FaultyProxy(Proxy):
    async def complete(self, request: web.Request) -> web.StreamResponse:
        effect = Faults(self.options.fake_faults, 0).reach("router")
        if effect == "silence":
            await asyncio.Event().wait()
        return web.Response() if effect == "empty" else await super().complete(request)


async def serve(options: argparse.Namespace) -> None:
    Faults(options.fake_faults, 0).end("router")
    proxy, app = FaultyProxy(options), web.Application()
    app.router.add_get("/healthcheck", proxy.health)
    app.router.add_post("/instances/{what}", proxy.adjust)
    for path in ("/v1/completions", "/v1/chat/completions"):
        app.router.add_post(path, proxy.complete)
    runner = web.AppRunner(app, handler_cancellation=True)
    await runner.setup()
    await web.TCPSite(runner, options.host, options.port).start()
    await proxy.listen()


def main() -> None:
    parser = argparse.ArgumentParser()
    for flag in ("--host", "--fake-faults"):
        parser.add_argument(flag)
    for flag in ("--port", "--waiting-retry-interval", "--max-retries"):
        parser.add_argument(flag, type=int)
    for role in ("prefiller", "decoder"):
        parser.add_argument(f"--{role}-hosts", nargs="+")
        parser.add_argument(f"--{role}-ports", nargs="+")
    # Later versions take no replica back while they are busy.
    parser.set_defaults(fake_v018=True, fake_remove_waits=False, fake_hang_file=None, max_waiting_retries=3)
    asyncio.run(serve(parser.parse_args()))


if __name__ == "__main__":
    main()
