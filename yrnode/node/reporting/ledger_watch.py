"""Follow the ledgers of this node's relay: show their gaps and lost requests, and end those of dead processes.

These are two tasks, so that a stalled access log hides no crash. The usage is stored by `features/requests/`.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace

import msgspec

from yrnode.config.cluster import Cluster
from yrnode.config.layout import NodeDirectories
from yrnode.model.facts import ComponentView
from yrnode.model.lifecycle import ComponentState
from yrnode.model.relay_losses import CRASH_SERIES_S, GAPS_SHOWN_S, RelayCrash, RelayLosses, RequestGap
from yrnode.model.spec import Account
from yrnode.node.routing.relay_link import build_log_settings
from yrnode.node.state import NodeState
from yrnode.process import ledger_recovery
from yrnode.process.user_rights import use_rights_of
from yrnode.relay.protocol import ledger
from yrnode.relay.protocol.journal import TOKEN_GAPS, LedgerGap, LedgerState
from yrnode.relay.protocol.messages import AccessLogSettings
from yrnode.store.saved_file import SavedFile
from yrnode.util.failure_counts import FAILURES

PERIOD_S = 0.5
RECOVERY_PERIOD_S = 0.25
LOSSES_FILE = "relay-losses.json"


@dataclass
class LedgerWatch:
    """Its creation blocks, because it reads the losses that earlier daemons have seen."""

    state: NodeState
    get_cluster: Callable[[], Cluster]
    directories: NodeDirectories
    _file: SavedFile[RelayLosses] = field(init=False)
    _seen_at: dict[str, float] = field(default_factory=dict)
    """For each ledger: when its process was last seen running, or 0."""
    _abandoned: list[str] = field(default_factory=list)
    """The ledgers that have not ended, although their process has."""
    _closed: dict[str, LedgerState] = field(default_factory=dict)
    """Those of them whose lines or last checkpoint wait for a disk."""

    def __post_init__(self) -> None:
        self._file = SavedFile(self.directories.state_dir / LOSSES_FILE, RelayLosses)
        self.state.relay_losses = self._file.load() or RelayLosses()

    def has_work(self) -> bool:
        return bool(self.state.find_relay() or self._seen_at or self.state.relay_losses.gaps)

    def has_abandoned_ledgers(self) -> bool:
        return bool(self._abandoned)

    async def observe(self) -> None:
        self._assign_losses()
        now = time.time()
        with contextlib.suppress(OSError), FAILURES.attempt("read the relay's ledgers", OSError):
            found = await asyncio.to_thread(self._find_ledgers)
            self._seen_at = {
                each.name: now if each.is_running else self._seen_at.get(each.name, 0.0) for each in found
            }
            self._abandoned = [each.name for each in found if not (each.is_running or each.has_ended)]
            self.state.pending_gaps = tuple(_convert(gap) for each in found for gap in ledger.list_pending_gaps(each))
            for each in found:
                self._record_gaps(each.name, each.state.instance, self._list_gaps(each))
        self._forget_old_gaps(now)

    async def recover(self) -> None:
        if not self._abandoned:
            return
        relay = self.state.find_relay()
        log = build_log_settings(self.get_cluster(), relay.spec if relay else None)
        errors = []
        with contextlib.suppress(OSError), FAILURES.attempt("end the ledger of a relay's process", OSError):
            for found in await asyncio.to_thread(self._find_ledgers):
                try:
                    if found.name in self._abandoned and not found.has_ended:
                        await self._end_ledger(found, log, relay.spec.account if relay else None)
                except OSError as e:
                    # A full `state_dir` must not keep the lines of the other ledgers from the access log.
                    errors.append(e)
            if errors:
                raise errors[0]

    async def _end_ledger(self, found: ledger.FoundLedger, log: AccessLogSettings, account: Account | None) -> None:
        ended_at = self._estimate_end(found)

        def write_lines() -> LedgerState:
            # The access log's directory belongs to the relay's user.
            with use_rights_of(account):
                state = self._closed.get(found.name) or ledger_recovery.close_ledger(found, log, ended_at)
                ledger_recovery.write_lines(state, log)
            return state

        state = self._closed[found.name] = await asyncio.to_thread(write_lines)
        self._record_gaps(found.name, state.instance, state.gaps)
        if state.is_final:
            files = ledger.locate_ledger(self.directories.run_dir, self.directories.state_dir, found.name)
            await asyncio.to_thread(ledger.write_checkpoint, files, msgspec.json.encode(state), is_last=True)
            del self._closed[found.name]

    def _find_ledgers(self) -> list[ledger.FoundLedger]:
        return list(ledger.find_ledgers(self.directories.run_dir, self.directories.state_dir))

    def _estimate_end(self, found: ledger.FoundLedger) -> float:
        """Return the latest time at which a process may have died. A frozen one runs, but renews no ledger."""
        ran_at = max(found.state.saved_at, self._seen_at.get(found.name, 0.0))
        return min(time.time(), ran_at + ledger.MAX_SILENCE_S) if found.is_exact else time.time()

    def _list_gaps(self, found: ledger.FoundLedger) -> list[LedgerGap]:
        """List the gaps as the ledger will have them. Without a journal, only `recover` counts the lost requests."""
        if closed := self._closed.get(found.name):
            return closed.gaps.copy()
        if found.has_crashed and found.is_exact:
            lost = ledger.list_open_records(found.state)
            return [*found.state.gaps, ledger.count_as_lost(found, lost, self._estimate_end(found))]
        return found.state.gaps

    def _record_gaps(self, name: str, instance: str, gaps: list[LedgerGap]) -> None:
        losses = self.state.relay_losses
        by_key = {f"{name}/{gap.cause}/{position}": gap for position, gap in enumerate(gaps)}
        for key, gap in by_key.items():
            if gap.cause in TOKEN_GAPS and key not in losses.gaps:
                losses = replace(losses, unassigned=losses.unassigned + gap.requests)
                if gap.cause == "crash":
                    self._report_crash(instance, gap)
        converted = {key: _convert(gap) for key, gap in by_key.items()}
        self._set_losses(replace(losses, gaps={**losses.gaps, **converted}))

    def _report_crash(self, instance: str, gap: LedgerGap) -> None:
        crash = RelayCrash(instance, time.monotonic(), gap.until, gap.requests)
        earlier = self.state.relay_crashes
        continues_series = earlier and crash.found_at - earlier[-1].found_at <= CRASH_SERIES_S
        self.state.relay_crashes = (*earlier, crash) if continues_series else (crash,)
        self.state.wake.set()

    def _assign_losses(self) -> None:
        """Count new losses for the instance that runs. It is the one that has had them, or has taken its place."""
        relay, losses = self.state.find_relay(), self.state.relay_losses
        if relay and _is_reporting(relay) and losses.unassigned:
            self._set_losses(RelayLosses(losses.gaps, relay.instance, losses.count_lost(relay.instance)))

    def _forget_old_gaps(self, now: float) -> None:
        """Keep the gaps of a ledger that still exists, or they would count again."""
        losses = self.state.relay_losses
        gaps = losses.gaps.items()
        kept = {
            key: gap for key, gap in gaps if gap.until > now - GAPS_SHOWN_S or key.partition("/")[0] in self._seen_at
        }
        self._set_losses(replace(losses, gaps=kept))

    def _set_losses(self, losses: RelayLosses) -> None:
        earlier, self.state.relay_losses = self.state.relay_losses, losses
        # The gap of a log that is off widens with each request.
        if _omit_off(losses) != _omit_off(earlier):
            self._file.save(losses)


def _is_reporting(relay: ComponentView) -> bool:
    return relay.state is ComponentState.READY and relay.exit_cause is None


def _omit_off(losses: RelayLosses) -> RelayLosses:
    return replace(losses, gaps={key: gap for key, gap in losses.gaps.items() if gap.cause != "off"})


def _convert(gap: LedgerGap) -> RequestGap:
    return RequestGap(gap.since, gap.until, gap.cause, gap.requests)
