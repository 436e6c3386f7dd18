"""Import the daemon without the work that its libraries do for other uses, which is a sixth of its start."""

import contextlib
import gc
import os
from collections.abc import Iterator


@contextlib.contextmanager
def speed_up_imports() -> Iterator[None]:
    certificates = os.environ.get("SSL_CERT_FILE")
    # aiohttp parses the system's CA certificates twice. yrnode passes its own TLS context with every request.
    os.environ["SSL_CERT_FILE"] = os.devnull
    # pydantic would load the plugins of all installed packages. Components do not inherit this variable.
    os.environ["PYDANTIC_DISABLE_PLUGINS"] = "1"
    gc.disable()
    try:
        yield
    finally:
        # Otherwise each full garbage collection searches the imported modules, and blocks the event loop for 50 ms.
        gc.freeze()
        gc.enable()
        del os.environ["SSL_CERT_FILE"]
        if certificates is not None:
            os.environ["SSL_CERT_FILE"] = certificates
