"""Builds of Python differ: one that was compiled for an old kernel or C library, such as conda's, lacks functions."""

import ctypes
import os
import signal

PIDFD_NAMES = ((os, "pidfd_open"), (os, "P_PIDFD"), (signal, "pidfd_send_signal"))


def remove_pidfd_functions(monkeypatch):
    for module, name in PIDFD_NAMES:
        monkeypatch.delattr(module, name, raising=False)


def create_memory_file(name):
    """`os.memfd_create`, from the C library."""
    fd = ctypes.CDLL(None).memfd_create(name.encode(), 0)
    assert fd >= 0
    os.set_inheritable(fd, False)
    return fd
