"""vLLM plugin for tests of `retry` on a CPU. vLLM finds it if this directory is in PYTHONPATH.

Create the file that INJECT_FAULT_FILE names: the next step removes it and raises an exception on all ranks.
"""

import os
from pathlib import Path


def register():
    import torch
    import torch.distributed as dist
    from vllm.distributed.device_communicators.all2all import AgRsAll2AllManager
    from vllm.distributed.parallel_state import GroupCoordinator

    trigger = Path(os.environ["INJECT_FAULT_FILE"])
    all_gatherv = GroupCoordinator.all_gatherv

    def gather_or_fail(self, *args, **kwargs):
        # The ranks must fail in the same collective, or the others would wait in it for 30 min.
        votes = torch.tensor([int(trigger.exists())])
        dist.all_reduce(votes, group=self.device_group)
        if votes.item():
            trigger.unlink(missing_ok=True)
            raise RuntimeError("injected fault")
        return all_gatherv(self, *args, **kwargs)

    GroupCoordinator.all_gatherv = gather_or_fail
    # `retry` calls this, but the backend of the CPU has no buffers.
    AgRsAll2AllManager.clean_buffers = lambda self: None
