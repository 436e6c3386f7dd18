"""Name the operator of a command that runs on another machine. On the node, that is only root or the ssh user."""

from __future__ import annotations

import getpass
import os
import socket
from urllib.parse import quote

from yrnode.model.identity import OPERATOR_VARIABLE, Requester, parse_operator

_MAX_OPERATOR_LENGTH = 200
"""It keeps the header short. The name of a user and a machine has no secret that a cut could hide."""


def build_operator_assignment() -> str:
    """Return the argument for `env` that names this user and this machine to a command on a node."""
    user = (os.geteuid() == 0 and os.environ.get("SUDO_USER")) or _find_user()
    return f"{OPERATOR_VARIABLE}={os.environ.get(OPERATOR_VARIABLE) or f'{user}@{socket.gethostname()}'}"


def encode_operator() -> str:
    """Return the operator of this command as a header's value. It is empty if the command was typed here."""
    return quote(os.environ.get(OPERATOR_VARIABLE, "")[:_MAX_OPERATOR_LENGTH], safe="@", errors="replace")


def describe_own_user(node: str) -> str:
    """Describe who runs this command, for a change that it makes without a daemon."""
    user = _find_user()
    return Requester(user, user, parse_operator(encode_operator())).describe(node)


def _find_user() -> str:
    try:
        return getpass.getuser()
    except (KeyError, OSError):
        # A container may run as a user that has no name.
        return f"uid-{os.geteuid()}"
