"""`python plain_router.py PORT URL…`: a router for `kind: command`. The ranks take turns."""

import contextlib
import itertools
import os
import sys

import aiohttp
from aiohttp import web


def create_app(urls: list[str]) -> web.Application:
    turns = itertools.cycle(urls)

    async def pass_on(request: web.Request) -> web.StreamResponse:
        if request.path == "/health":
            return web.Response()
        url = next(turns) + request.path_qs
        response = web.StreamResponse(status=503)
        with contextlib.suppress(aiohttp.ClientError):
            async with aiohttp.request(
                request.method, url, data=await request.read(), headers=request.headers
            ) as answer:
                response = web.StreamResponse(status=answer.status, headers={"Content-Type": answer.content_type})
                await response.prepare(request)
                async for data in answer.content.iter_any():
                    await response.write(data)
        return response

    app = web.Application()
    app.router.add_route("*", "/{path:.*}", pass_on)
    return app


if __name__ == "__main__":
    host = os.environ.get("LISTEN_HOST", "127.0.0.1")
    web.run_app(create_app(sys.argv[2:]), host=host, port=int(sys.argv[1]), handler_cancellation=True)
