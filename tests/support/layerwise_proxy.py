"""The least that `MooncakeLayerwiseConnector` needs of a router: decode gets a request first, and calls back.

usage: layerwise_proxy.py HOST PORT PREFILL_PORT DECODE_PORT
"""

import sys
import uuid

import aiohttp
from aiohttp import web


def main(host, port, prefill_port, decode_port):
    requests = {}

    async def complete(request):
        request_id, body = uuid.uuid4().hex, await request.json()
        requests[request_id] = request.path, body
        transfer = {"do_remote_prefill": True, "metaserver": f"http://{host}:{port}/metaserver/{request_id}"}
        url, headers = f"http://{host}:{decode_port}{request.path}", {"X-Request-Id": request_id}
        async with (
            aiohttp.ClientSession() as http,
            http.post(url, json={**body, "kv_transfer_params": transfer}, headers=headers) as reply,
        ):
            return web.Response(status=reply.status, body=await reply.read(), content_type=reply.content_type)

    async def call_prefill(request):
        request_id = request.match_info["id"]
        path, body = requests.pop(request_id)
        body = {**body, "stream": False, "max_tokens": 1, "kv_transfer_params": await request.json()}
        url, headers = f"http://{host}:{prefill_port}{path}", {"X-Request-Id": request_id}
        async with aiohttp.ClientSession() as http, http.post(url, json=body, headers=headers) as reply:
            return web.Response(body=await reply.read())

    async def report_health(_):
        return web.Response()

    app = web.Application()
    app.add_routes([web.get("/health", report_health)])
    app.add_routes([web.post("/v1/{api:.*}", complete), web.post("/metaserver/{id}", call_prefill)])
    web.run_app(app, host=host, port=int(port))


if __name__ == "__main__":
    main(*sys.argv[1:])
