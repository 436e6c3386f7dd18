"""The daemon's side of `injected/middleware/key_caches.py`. The calls block."""

from __future__ import annotations

import contextlib

from yrnode.injected.middleware import switch
from yrnode.model.spec import ComponentSpec
from yrnode.programs.vllm.spec.rank_packages import read_rank_file, write_rank_file


def is_api_server(spec: ComponentSpec) -> bool:
    return spec.kind == "rank" and "--headless" not in spec.argv


def has_key_caches(spec: ComponentSpec) -> bool:
    """Whether a running server can give each API key its own prefix cache. Each start removes the file."""
    return read_rank_file(spec.working_dir / switch.KEY_CACHES_FILE) is not None


def write_sharing(spec: ComponentSpec, *, is_shared: bool) -> None:
    """Set whether the API keys of a running server share their prefix cache."""
    path = spec.working_dir / switch.SHARED_CACHE_FILE
    if not is_shared:
        path.unlink(missing_ok=True)
    elif read_rank_file(path) is None:
        # The first start creates the directory.
        with contextlib.suppress(FileNotFoundError):
            write_rank_file(path)
