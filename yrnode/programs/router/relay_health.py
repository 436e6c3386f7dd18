"""Check each process of the relay by giving it the state, and reading its report."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Protocol

from yrnode.model.check_params import RelayParams
from yrnode.model.check_result import CheckResult, fail, ok
from yrnode.programs.base.checks.check_context import Check, CheckSubject
from yrnode.programs.base.checks.http import classify_request_error, describe_request_error
from yrnode.programs.router.relay_certificate import RelayCertificate
from yrnode.relay.messages import RelayClusterState, RelayReport


class RelayOwner(Protocol):
    def build_relay_state(self) -> RelayClusterState: ...

    def record_reports(self, reports: Sequence[RelayReport]) -> None: ...

    def record_delivery(self, delivered: RelayClusterState | None) -> None: ...


class RelayHealthCheck(Check):
    params: RelayParams

    async def probe(self, subject: CheckSubject) -> CheckResult:
        owner: RelayOwner = self.context.shared[RelayOwner]
        files = self.params["tls_files"]
        certificate = self.context.get_shared(RelayCertificate, *files)
        if files:
            await certificate.refresh(*map(Path, files))
        state = owner.build_relay_state()
        state["certificate"] = certificate.pem
        try:
            reports = await asyncio.gather(*(exchange_state(path, state) for path in self.params["sockets"]))
        except (OSError, ValueError) as e:
            return classify_request_error(e, f"a process does not report: {describe_request_error(e)}")
        owner.record_reports(reports)
        owner.record_delivery(state)
        if files and not all(report.get("has_certificate") for report in reports):
            return fail(certificate.problem or "the files of router.relay.tls have not been read yet")
        if certificate.problem:
            return ok(f"it keeps its last certificate: {certificate.problem}")
        return ok("all its processes report")

    async def close(self) -> None:
        if owner := self.context.shared.get(RelayOwner):
            owner.record_reports(())
            owner.record_delivery(None)


async def exchange_state(path: str, state: RelayClusterState) -> RelayReport:
    reader, writer = await asyncio.open_unix_connection(path)
    with closing(writer):
        writer.write(json.dumps(state).encode() + b"\n")
        report: RelayReport = json.loads(await reader.readline())
        return report
