"""Files that an engine creates outside its process: shared memory, semaphores and sockets."""

from __future__ import annotations

import contextlib
import mmap
import os
import secrets
import socket
import uuid

# vLLM's segments have hundreds of megabytes.
SEGMENT_BYTES = 64 * 1024
SEMAPHORE_BYTES = 32
SHARED_MEMORY = "/dev/shm"  # noqa: S108  where POSIX shared memory is


class EngineLeftovers:
    """Shared memory and semaphores, which all processes map and a regular end removes.

    Sockets in VLLM_RPC_BASE_PATH always remain, as with ZeroMQ. Without this variable, vLLM creates them in the
    temporary directory, and the fake vLLM creates none.
    """

    def __init__(self, engine_count: int) -> None:
        self._paths: list[str] = []
        self._open: list[mmap.mmap | socket.socket] = []
        for _ in range(engine_count):
            for _ in range(2):
                self._create_segment(f"psm_{secrets.token_hex(4)}", SEGMENT_BYTES)
            for _ in range(3):
                self._create_segment(f"sem.mp-{secrets.token_hex(4)}", SEMAPHORE_BYTES)
            if directory := os.environ.get("VLLM_RPC_BASE_PATH"):
                for _ in range(6):
                    self._create_socket(os.path.join(directory, str(uuid.uuid4())))

    def _create_segment(self, name: str, size: int) -> None:
        path = os.path.join(SHARED_MEMORY, name)
        fd = os.open(path, os.O_CREAT | os.O_EXCL | os.O_RDWR, 0o600)
        self._paths.append(path)
        os.ftruncate(fd, size)
        self._open.append(mmap.mmap(fd, size))
        os.close(fd)

    def _create_socket(self, path: str) -> None:
        if len(path) > 107:
            raise OSError(f'ipc path "{path}" is longer than 107 characters (sizeof(sockaddr_un.sun_path)).')
        sock = socket.socket(socket.AF_UNIX)
        sock.bind(path)
        sock.listen()
        self._open.append(sock)

    def remove(self) -> None:
        for path in self._paths:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(path)
