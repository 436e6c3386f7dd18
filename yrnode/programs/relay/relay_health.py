"""Check each process of the relay by giving it the board, and reading its report."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from contextlib import closing
from typing import Protocol

from yrnode.model.check_params import RelayParams
from yrnode.model.check_result import CheckResult, ok
from yrnode.programs.base.checks.check_context import Check, CheckSubject
from yrnode.programs.base.checks.http import classify_request_error, describe_request_error
from yrnode.relay.messages import Board, RelayReport


class RelayOwner(Protocol):
    def build_board(self) -> Board: ...

    def record_reports(self, reports: Sequence[RelayReport]) -> None: ...


class RelayHealthCheck(Check):
    params: RelayParams

    async def probe(self, subject: CheckSubject) -> CheckResult:
        owner: RelayOwner = self.context.shared[RelayOwner]
        board = owner.build_board()
        try:
            reports = await asyncio.gather(*(exchange_board(path, board) for path in self.params["sockets"]))
        except (OSError, ValueError) as e:
            return classify_request_error(e, f"a process does not report: {describe_request_error(e)}")
        owner.record_reports(reports)
        return ok("all its processes report")

    async def close(self) -> None:
        if owner := self.context.shared.get(RelayOwner):
            owner.record_reports(())


async def exchange_board(path: str, board: Board) -> RelayReport:
    reader, writer = await asyncio.open_unix_connection(path)
    with closing(writer):
        writer.write(json.dumps(board).encode() + b"\n")
        report: RelayReport = json.loads(await reader.readline())
        return report
