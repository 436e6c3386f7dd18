"""Find out which protections a running rank lacks: an earlier yrnode has started it, or a wrapper drops a plug-in."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property

from yrnode.config.kv_connectors import KV_TRANSFER_KEY
from yrnode.config.tested_combinations import parse_series
from yrnode.model.protection import Protection
from yrnode.model.spec import ComponentSpec
from yrnode.programs.vllm.preflight.model_description import describe_served_model, has_hybrid_cache, read_model
from yrnode.programs.vllm.preflight.rank_setup import RankSetup, read_rank_setup, read_release
from yrnode.programs.vllm.spec.block_format import has_blocks_in_store
from yrnode.programs.vllm.spec.cache_breaker import has_own_keys, read_breaker_report
from yrnode.programs.vllm.spec.plugins import has_cache_plugin, has_transfer_check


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
        report = read_breaker_report(self.spec)
        # Delete in 0.8.0: `hides_failed_loads`, which only the plug-in of 0.6.0 reports.
        if (has_blocks and report is None) or (report is not None and report.hides_failed_loads):
            yield Protection.FAILED_LOADS

    @cached_property
    def _missing_in_transfers(self) -> tuple[Protection, ...]:
        transfers = (connector for connector in self._setup.connectors if connector.only_transfers)
        receivers = [connector.name for connector in transfers if connector.role != "kv_producer"]
        if receivers and not has_transfer_check(self.spec, self.pid):
            return (Protection.FAILED_TRANSFERS,)
        if "MooncakeConnectorV1" in receivers and self._misplaces_sliding_window():
            return (Protection.SLIDING_WINDOW,)
        return ()

    def _misplaces_sliding_window(self) -> bool:
        """Whether it is a decode rank that 0.6.0 has started behind a relay, with a hybrid model before 0.35.

        Delete in 0.8.0, with `Protection.SLIDING_WINDOW`. Later versions give each rank the cache plug-in.
        """
        if not self.spec.cache_plugin or has_cache_plugin(self.spec, self.pid):
            return False
        flags = self._setup.flags
        model = describe_served_model(self.spec.argv[self.spec.program_length + 1], flags, read_model)
        return has_hybrid_cache(model, flags) and parse_series(read_release(self.spec)) in (
            (),
            (0, 23),
            (0, 26),
            (0, 30),
        )
