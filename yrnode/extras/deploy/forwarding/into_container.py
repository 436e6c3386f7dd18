"""The script `yrnode` of a container host imports this name, with every release since 0.4.0 in the container."""

from yrnode.deploy.remote.into_container import main

__all__ = ["main"]
