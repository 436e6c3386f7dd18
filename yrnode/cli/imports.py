"""Import the modules of a command or of the daemon quickly."""

import contextlib
import gc
import os
from collections.abc import Iterator


@contextlib.contextmanager
def speed_up_imports() -> Iterator[None]:
    """Skip the work that Python and the libraries do for other uses, which is about a fifth of a start."""
    certificates = os.environ.get("SSL_CERT_FILE")
    # aiohttp parses the system's CA certificates twice. yrnode passes its own TLS context with every request.
    os.environ["SSL_CERT_FILE"] = os.devnull
    gc.disable()
    try:
        yield
    finally:
        # Otherwise each full garbage collection searches the imported modules for 50 ms, also that at the exit.
        gc.freeze()
        gc.enable()
        del os.environ["SSL_CERT_FILE"]
        if certificates is not None:
            os.environ["SSL_CERT_FILE"] = certificates
