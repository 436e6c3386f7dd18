"""The first process of a container, which restarts the daemon."""
