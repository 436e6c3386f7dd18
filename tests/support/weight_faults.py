"""A plug-in for vLLM on CPU that corrupts the running model.

Once the file that WEIGHT_FAULT_FILE names exists, the rank removes it, and adds noise to its embedding table.
The weights on disk stay intact, so a restart cures it.
"""

import os
from pathlib import Path

NOISE = 3.0
"""In standard deviations of the table."""


def register():
    import torch
    from torch.nn import functional

    trigger = Path(os.environ["WEIGHT_FAULT_FILE"])
    embed = functional.embedding

    def embed_with_fault(tokens, table, *args, **kwargs):
        if trigger.exists():
            table.data.add_(NOISE * table.std() * torch.randn_like(table))
            trigger.unlink()
        return embed(tokens, table, *args, **kwargs)

    functional.embedding = embed_with_fault
