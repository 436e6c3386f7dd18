"""Import the daemon without the work that its libraries do for other uses, which is a third of its start."""

import contextlib
import dataclasses
import gc
import os
from collections.abc import Callable, Iterator
from functools import cached_property, partial
from typing import Any


@contextlib.contextmanager
def speed_up_imports() -> Iterator[None]:
    certificates = os.environ.get("SSL_CERT_FILE")
    # aiohttp parses the system's CA certificates twice. yrnode passes its own TLS context with every request.
    os.environ["SSL_CERT_FILE"] = os.devnull
    # pydantic would load the plugins of all installed packages. Components do not inherit this variable.
    os.environ["PYDANTIC_DISABLE_PLUGINS"] = "1"
    gc.disable()
    try:
        with defer_dataclass_methods():
            yield
    finally:
        # Otherwise each full garbage collection searches the imported modules, and blocks the event loop for 50 ms.
        gc.freeze()
        gc.enable()
        del os.environ["SSL_CERT_FILE"]
        if certificates is not None:
            os.environ["SSL_CERT_FILE"] = certificates


@contextlib.contextmanager
def defer_dataclass_methods() -> Iterator[None]:
    """Compile a generated method at its first use. Hundreds of dataclasses have six each, and few are ever called.

    There is no public hook. From Python 3.13 on, the private one is gone, and this changes nothing.
    """
    namespace = vars(dataclasses)
    create = namespace.get("_create_fn")
    if create is None:
        yield
        return
    namespace["_create_fn"] = lambda name, *args, **kwargs: _Method(name, partial(create, name, *args, **kwargs))
    try:
        yield
    finally:
        namespace["_create_fn"] = create


class _Method:
    """Replaces itself in its class by the compiled method."""

    def __init__(self, name: str, create: Callable[[], Any]) -> None:
        self.__name__ = name
        self._create = create

    @cached_property
    def _method(self) -> Any:
        return self._create()

    def __get__(self, instance: object, owner: type) -> Any:
        method = self._method
        for base in owner.__mro__:
            if vars(base).get(self.__name__) is self:
                method.__qualname__ = f"{base.__qualname__}.{self.__name__}"
                setattr(base, self.__name__, method)
        return method.__get__(instance, owner)

    def __call__(self, instance: object) -> Any:
        """For `__repr__`, which is wrapped, and so never found in a class."""
        return self._method(instance)
