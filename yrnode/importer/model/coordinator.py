"""Recognize the datasystem's coordinator, which newer guides start instead of etcd."""

import os
from collections.abc import Sequence

PORT = 31511
REPLACED = "yrnode starts its own coordinators for datasystem 0.10, and gives earlier releases its etcd"
FLAGS = ("--coordinator_*", "--watch_event_dispatch_thread")
"""Patterns of the flags that name or configure the coordinator."""
WORKER_OPTIONS = ("-w", "--worker_args", "-a", "--coordinator_worker_args")
"""The options of `dscli start` that a worker's flags follow. The last two also start a coordinator."""
REMOTE_H2D_FLAGS = ("remote_h2d_device_ids", "ascend_device_ids")
"""The names of the same flag of a worker that uses etcd, and of one that uses a coordinator."""
_WORKER_FILE_OPTIONS = ("-f", "--config_path", "-W", "--worker_config_path")
_COORDINATOR_OPTIONS = ("-c", "--coordinator_args", "-C", "--coordinator_config_path")


def is_coordinator_command(argv: Sequence[str]) -> bool:
    """Return whether a command starts a coordinator and no worker."""
    program = os.path.basename(argv[0])
    if program != "dscli" or "start" not in argv:
        return program == "datasystem_coordinator"
    options = {word.partition("=")[0] for word in argv}
    # Beside the options of a worker, -C is the older short form of --physcpubind.
    if options.intersection(WORKER_OPTIONS):
        return False
    if options.intersection(_WORKER_FILE_OPTIONS):
        return any(word.endswith("coordinator_config.json") for word in argv)
    return not options.isdisjoint(_COORDINATOR_OPTIONS)
