"""Select the settings of the cluster file in which two groups must agree to share blocks.

They are those of `block_format.py`. But a decode rank stores its blocks for prefill, so it takes from prefill the
settings in which the two roles differ by design.
"""

from __future__ import annotations

from yrnode.config.cluster import Cluster
from yrnode.config.peers import list_peers
from yrnode.injected.cache_plugin import block_settings
from yrnode.model.layout import STORE_BACKEND, BlockFormat
from yrnode.programs.vllm.spec import block_format
from yrnode.programs.vllm.spec.decode_ranks import is_decode_group, is_prefill_group


def compute_key_format(cluster: Cluster, name: str, blocks: BlockFormat) -> BlockFormat:
    """Return the settings in which the group differs from none that may share its blocks. `blocks`: its own."""
    if not blocks:
        return {}
    prefill = _find_prefill_format(cluster, name)
    borrowed = {setting for setting in (*prefill, *blocks) if prefill and _differs_by_role(setting, blocks)}
    own = {setting: values for setting, values in blocks.items() if setting not in borrowed}
    own["model"] = frozenset(model.rstrip("/") for model in blocks["model"])
    return own | {setting: values for setting, values in prefill.items() if setting in borrowed}


def _find_prefill_format(cluster: Cluster, name: str) -> BlockFormat:
    """Return that of the first prefill group with the same model and a store, if this is a decode group."""
    decode = cluster.groups[name]
    if not is_decode_group(decode):
        return {}
    peers = [cluster.groups[peer] for peer in list_peers(cluster, name)]
    # Behind a router of the user's own, only the roles show which groups work together.
    peers = peers or list(filter(is_prefill_group, cluster.groups.values()))
    with_same_model = (peer for peer in peers if peer.model.rstrip("/") == decode.model.rstrip("/"))
    return next(filter(None, (block_format.compute_block_format(cluster, peer) for peer in with_same_model)), {})


def _differs_by_role(setting: str, decode: BlockFormat) -> bool:
    if setting in block_settings.PIPELINE_SETTINGS:
        # Only then does decode divide its blocks as prefill's stages do.
        return f"{block_format.STORE}.prefill_pp_size" in decode
    is_of_store = setting.startswith(f"{block_format.STORE}.") and setting != STORE_BACKEND
    return is_of_store or setting in block_settings.ROLE_SETTINGS
