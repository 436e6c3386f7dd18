"""The endpoints of `--enable-fault-tolerance`. The status is the last one that the engine has sent."""

from __future__ import annotations

import json
import uuid

from aiohttp import web

from yrnode.extras.fake_vllm.completions import BadRequest
from yrnode.extras.fake_vllm.frontend import Frontend
from yrnode.extras.fake_vllm.link import Message
from yrnode.extras.fake_vllm.options import HAS_SCALE_DOWN, RELEASE
from yrnode.extras.fake_vllm.process_titles import write_log_record

BASE_PATH = "/v1/fault_tolerance" if HAS_SCALE_DOWN else "/fault_tolerance"
INSTRUCTIONS = ("retry", "scale_down") if HAS_SCALE_DOWN else ("retry",)


class FaultToleranceApi:
    def __init__(self, frontend: Frontend) -> None:
        self._frontend = frontend

    async def get_status(self, _: web.Request) -> web.Response:
        engines = [{"id": engine.metrics.rank, **engine.status_entry} for engine in self._frontend.engines]
        return web.json_response({"schema_version": 1, "total_engines": len(engines), "engines": engines})

    async def apply_instruction(self, request: web.Request) -> web.Response:
        try:
            body = json.loads(await request.read())
        except ValueError:
            body = None
        if problem := _find_problem(body) if isinstance(body, dict) else "Invalid JSON format":
            raise BadRequest(problem, "Bad Request")
        request_id = body["request_id"] if HAS_SCALE_DOWN else str(uuid.uuid4())
        for engine in self._frontend.engines:
            if engine.status_entry.get("ft_state") == "recovering":
                write_log_record("WARNING", f"[FT] Rejecting {request_id}: another recovery is in progress")
                continue
            if HAS_SCALE_DOWN:
                engine.status_entry.pop("ft_error", None)
                engine.status_entry.update(ft_state="recovering", last_ft_request_id=request_id)
            engine.send({"params": {}, **body, "op": "instruction", "request_id": request_id})
        message = f"Request accepted; poll {BASE_PATH}/status for updates."
        return web.json_response({"message": message, "request_id": request_id}, status=202)


def _find_problem(body: Message) -> str | None:
    params = body.get("params", {})
    request_id = body.get("request_id")
    if not body.get("instruction"):
        return "'instruction' is required."
    if body["instruction"] not in INSTRUCTIONS:
        return f"Invalid instruction: '{body['instruction']}'."
    if not isinstance(params, dict):
        return "'params' must be an object."
    if HAS_SCALE_DOWN and not (isinstance(request_id, str) and request_id):
        return "'request_id' must be a non-empty string."
    if RELEASE >= (0, 35) and not isinstance(params.get("abort", False), bool):
        return "'abort' must be a boolean."
    return None
