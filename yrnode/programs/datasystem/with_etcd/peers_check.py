"""Name the node whose worker makes keys fail here. A restart here would not help, so it only reports.

Up to datasystem 0.8, a key that ends with the ID of a worker belongs to that worker, so each one can be tested. In
later versions only a missing registration shows which one it is.
"""

from __future__ import annotations

from yrnode.model.check_params import PeersParams
from yrnode.model.check_result import CheckResult, CheckStatus, fail, not_tested, ok, unknown
from yrnode.model.spec import CheckSpec
from yrnode.programs.base.checks.check_context import CheckContext
from yrnode.programs.datasystem.ring_checks import blame_peer, choose_peers
from yrnode.programs.datasystem.with_etcd.ring_checks import RingReader
from yrnode.programs.datasystem.worker_kv import KvHelper, SdkCheck, create_key
from yrnode.store.datasystem import DatasystemKeys
from yrnode.store.errors import StoreError


class WorkerPeersCheck(SdkCheck):
    params: PeersParams
    request_share = 0.1

    def __init__(self, spec: CheckSpec, context: CheckContext) -> None:
        super().__init__(spec, context)
        self._keys = DatasystemKeys(self.params["cluster_name"])
        self._ring = RingReader(context, self._keys)
        self._suspect = ""
        """The worker that failed last. It is tested first."""

    async def probe_worker(self, helper: KvHelper) -> CheckResult:
        try:
            members = await self._ring.read_members() or {}
            peers = [peer for peer in self.params["nodes"] if peer in members and members[peer].owns_keys]
            for peer in choose_peers(peers, self._suspect):
                result = await self._test_peer(helper, peer, members[peer].key_suffix)
                if result.status is not CheckStatus.OK:
                    self._suspect = peer
                    return result
        except (StoreError, ValueError) as e:
            return unknown(f"cannot read the ring: {e}")
        return ok(f"{len(peers)} other workers in the ring") if peers else not_tested("the ring has no other worker")

    async def _test_peer(self, helper: KvHelper, peer: str, key_suffix: str) -> CheckResult:
        node = self.params["nodes"][peer]
        if not key_suffix:
            if await self.context.store.get(self._keys.worker(peer)):
                return ok("")
            problem = f"requests for keys on the worker on {node} ({peer}) fail: it is not registered"
            return fail(f"{problem}; check that worker and the network to {node}")
        result = await self.test_key(helper, create_key(), key_suffix)
        if result.status is not CheckStatus.FAIL:
            return result
        return blame_peer(node, peer, await self.test_key(helper, create_key()))
