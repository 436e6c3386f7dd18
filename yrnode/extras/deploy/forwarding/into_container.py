"""The name that the script `yrnode` of a container host imports, if 0.6.0 has written that script."""

# Delete in 0.8.0, with `extras/`: until `deploy` has written the script again, it would silently carry no files.

from yrnode.deploy.remote.into_container import main

__all__ = ["main"]
