"""Find out which protections a running rank lacks: an earlier yrnode has started it, or a wrapper drops a plug-in."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property

from yrnode.config.kv_connectors import KV_TRANSFER_KEY
from yrnode.model.protection import Protection
from yrnode.model.spec import ComponentSpec
from yrnode.programs.vllm.preflight.rank_setup import RankSetup, read_rank_setup
from yrnode.programs.vllm.spec.block_format import has_blocks_in_store
from yrnode.programs.vllm.spec.cache_breaker import has_own_keys, read_breaker_report
from yrnode.programs.vllm.spec.plugins import has_transfer_check


@dataclass
class RankProtections:
    """The protections of one instance of a rank. Reading them blocks."""

    spec: ComponentSpec
    pid: int

    def list_missing(self) -> tuple[Protection, ...]:
        return (*self._list_missing_in_store(), *self._missing_in_transfers)

    @cached_property
    def _setup(self) -> RankSetup:
        return read_rank_setup(self.spec)

    def _list_missing_in_store(self) -> Iterator[Protection]:
        if not self.spec.cache_plugin or not any(connector.is_guarded for connector in self._setup.connectors):
            return
        has_blocks = has_blocks_in_store(self._setup.flags[KV_TRANSFER_KEY])
        if has_blocks and not has_own_keys(self.spec):
            yield Protection.OWN_KEYS
        if has_blocks and read_breaker_report(self.spec) is None:
            yield Protection.FAILED_LOADS

    @cached_property
    def _missing_in_transfers(self) -> tuple[Protection, ...]:
        transfers = (connector for connector in self._setup.connectors if connector.only_transfers)
        receives = any(connector.role != "kv_producer" for connector in transfers)
        if receives and not has_transfer_check(self.spec, self.pid):
            return (Protection.FAILED_TRANSFERS,)
        return ()
