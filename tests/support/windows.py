"""Other values for the times that are constants of yrnode, in all daemons that a test starts.

    @pytest.mark.windows({"yrnode.policy.ranks.stuck_starts.STUCK_AFTER_S": 10, LEASE: 20})

A shorter window saves waiting. A longer lease keeps nodes registered while real engines take all CPU time.
"""

import json
import os
import pkgutil
from pathlib import Path

LEASE = "yrnode.policy.cluster.cluster_sync.LEASE_TTL_S"
_SITE = Path(__file__).with_name("windows_site")
_current = {}


def use_windows(values):
    """For the daemons that start from now on. Raises an error for a name that yrnode does not have."""
    for name in values:
        pkgutil.resolve_name(name)
    _current.clear()
    _current.update(values)


def add_windows(env):
    """Return the environment for a daemon."""
    if not _current:
        return env
    paths = os.pathsep.join(filter(None, (str(_SITE), env.get("PYTHONPATH"))))
    return {**env, "PYTHONPATH": paths, "YRNODE_TEST_WINDOWS": json.dumps(_current)}
