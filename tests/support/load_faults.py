"""A plug-in for vLLM on CPU that disturbs the next long prompt: its load after the lookup, or its forward pass.

A test writes the name of a fault into the file that LOAD_FAULT_FILE names. The rank that gets it renames the file.
"""

import contextlib
import os
import time
from pathlib import Path

TAKEN_SUFFIX = ".taken"
MAX_PAUSE_S = 60
MIN_BLOCKS = 10
"""In the first batch of a load. yrnode's own test prompts are shorter."""
BLOCK_TOKENS = 128


def register():
    from torch.nn import functional
    from yr.datasystem import KVClient

    trigger = Path(os.environ["LOAD_FAULT_FILE"])
    taken = trigger.with_suffix(TAKEN_SUFFIX)
    get, embed = KVClient.get, functional.embedding

    def take_fault(*kinds):
        """Return the words of the waiting fault, if it is of these kinds."""
        with contextlib.suppress(FileNotFoundError):
            if (fault := trigger.read_text()).startswith(kinds):
                trigger.rename(taken)
                return fault.split()
        return []

    def get_with_fault(client, keys):
        match take_fault("fail", "evict", "pause") if len(keys) >= MIN_BLOCKS else []:
            case ["fail"]:
                raise RuntimeError("code: [RPC unavailable], msg: [injected]")
            case ["evict", number]:
                assert client.delete([keys[int(number)]]) == []
            case ["pause"]:
                deadline = time.monotonic() + MAX_PAUSE_S
                while taken.exists() and time.monotonic() < deadline:
                    time.sleep(0.01)
        return get(client, keys)

    def embed_with_fault(tokens, *args, **kwargs):
        if len(tokens) >= MIN_BLOCKS * BLOCK_TOKENS and take_fault("raise"):
            raise RuntimeError("injected: cannot allocate memory")
        return embed(tokens, *args, **kwargs)

    KVClient.get = get_with_fault
    functional.embedding = embed_with_fault
