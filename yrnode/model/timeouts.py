"""The timeouts of the daemon that commands must know."""

ACCEPT_TIMEOUT_S = 10.0
"""How long a pause waits until all running nodes have accepted it."""
