"""The far end of a forwarded command: runs it with the caller's files, and with terminals where the caller has them.

Each message is a line of JSON. This file is sent to the host, so it needs only Python 3.7 and its standard library.
"""

from __future__ import annotations

import base64
import contextlib
import fcntl
import json
import os
import select
import shutil
import signal
import struct
import subprocess
import termios
import tty
from pathlib import Path
from typing import Any

CHUNK_BYTES = 64 * 1024
EXIT_TIMEOUT_S = 10.0
EXIT_POLL_PERIOD_S = 0.02
OUTPUT_DIR = "written"
"""The folder in the temporary directory whose files are sent back to the caller."""


class MessagePipes:
    """One end of the connection between caller and runner, which carries lines of JSON.

    It uses no buffered file, so `reader` can be polled.
    """

    def __init__(self, reader: int, writer: int) -> None:
        self.reader = reader
        self._writer = writer
        self._incomplete = bytearray()

    def wait_for_greeting(self) -> bool:
        """Return whether the runner has started. It responds to an empty message with an empty one."""
        self.send()
        with contextlib.suppress(EOFError):
            return bool(self.wait_for_messages())
        return False

    def wait_for_messages(self) -> list[dict[str, Any]]:
        messages = self.receive()
        while not messages:
            messages = self.receive()
        return messages

    def send(self, **message: Any) -> None:
        """Send one message. A closed connection is ignored here, and reported by `receive`."""
        with contextlib.suppress(ConnectionError):
            write_all(self._writer, f"{json.dumps(message)}\n".encode())

    def receive(self) -> list[dict[str, Any]]:
        """Read once, and return the messages that are complete. Raises EOFError."""
        data = os.read(self.reader, CHUNK_BYTES)
        if not data:
            raise EOFError
        self._incomplete += data
        # A message with a backup arrives in thousands of parts.
        if b"\n" not in data:
            return []
        *lines, self._incomplete = self._incomplete.split(b"\n")
        return [json.loads(line) for line in lines]


def write_all(descriptor: int, data: bytes) -> None:
    while data:
        try:
            data = data[os.write(descriptor, data) :]
        except BlockingIOError:
            select.select([], [descriptor], [])


def encode_bytes(data: bytes) -> str:
    return base64.b64encode(data).decode()


class _Command:
    """The running command. Its outputs are known by their numbers: 1 for stdout and 2 for stderr."""

    def __init__(self, request: dict[str, Any]) -> None:
        self._input, stdin = os.openpty() if request["can_ask"] else (-1, os.open(os.devnull, os.O_RDONLY))
        ends = {number: _open_output(is_terminal) for number, is_terminal in request["outputs"]}
        self._outputs = {number: reader for number, (reader, _) in ends.items()}
        writers = [writer for _, writer in ends.values()]
        self._resize(*request["size"])
        variables = {**os.environ, **request["env"]}
        self._process = subprocess.Popen(
            request["argv"],
            env={name: value for name, value in variables.items() if value is not None},
            stdin=stdin,
            stdout=writers[0],
            stderr=writers[-1],
            start_new_session=True,
        )
        for descriptor in (stdin, *writers):
            os.close(descriptor)

    def follow(self, caller: MessagePipes) -> int:
        """Pass messages until the command ends. Return its exit code as a shell does."""
        while self._outputs or self._process.poll() is None:
            timeout_s = None if self._outputs else EXIT_POLL_PERIOD_S
            readable = select.select([caller.reader, *self._outputs.values()], [], [], timeout_s)[0]
            numbers = [number for number, descriptor in self._outputs.items() if descriptor in readable]
            if numbers:
                # stdout is emptied first, so that a question follows its plan.
                self._pass_output(min(numbers), caller)
            if caller.reader in readable:
                for message in caller.receive():
                    self.handle_message(message)
        code = self._process.returncode
        return code if code >= 0 else 128 - code

    def handle_message(self, message: dict[str, Any]) -> None:
        if "answer" in message:
            with contextlib.suppress(OSError):
                write_all(self._input, f"{message['answer']}\n".encode())
        elif "signal" in message:
            self._resize(*message["size"])
            self._process.send_signal(signal.Signals[message["signal"]])
        elif message["closed"] in self._outputs:
            os.close(self._outputs.pop(message["closed"]))

    def interrupt(self) -> None:
        """End the command as Ctrl-C does, if it still runs."""
        self._process.send_signal(signal.SIGINT)
        try:
            self._process.wait(EXIT_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self._process.kill()

    def _pass_output(self, number: int, caller: MessagePipes) -> None:
        data = b""
        # A terminal reports its end as an error.
        with contextlib.suppress(OSError):
            data = os.read(self._outputs[number], CHUNK_BYTES)
        if data:
            caller.send(output=number, data=encode_bytes(data))
        else:
            os.close(self._outputs.pop(number))

    def _resize(self, columns: int, lines: int) -> None:
        for descriptor in filter(os.isatty, (self._input, *self._outputs.values())):
            fcntl.ioctl(descriptor, termios.TIOCSWINSZ, struct.pack("4H", lines, columns, 0, 0))


def _open_output(is_terminal: bool) -> tuple[int, int]:
    if not is_terminal:
        return os.pipe()
    reader, writer = os.openpty()
    # The caller's terminal translates the line breaks.
    tty.setraw(writer)
    return reader, writer


def _create_files(directory: Path, files: list[tuple[str, int, str]]) -> None:
    (directory / OUTPUT_DIR).mkdir()
    for name, mode, content in files:
        path = directory / name
        path.parent.mkdir()
        path.write_bytes(base64.b64decode(content))
        path.chmod(mode)


def _send_files(directory: Path, caller: MessagePipes) -> None:
    for path in filter(Path.is_file, sorted(directory.rglob("*"))):
        with path.open("rb") as file:
            for _ in range(0, path.stat().st_size, CHUNK_BYTES):
                caller.send(part=encode_bytes(file.read(CHUNK_BYTES)))
        caller.send(file=str(path.relative_to(directory)), mode=path.stat().st_mode)


def _run_request(caller: MessagePipes) -> int:
    request, *messages = caller.wait_for_messages()
    directory = Path(request["directory"]) if request["directory"] else None
    with contextlib.ExitStack() as cleanup:
        if directory:
            directory.mkdir(mode=0o700)
            cleanup.callback(shutil.rmtree, directory, ignore_errors=True)
            _create_files(directory, request["files"])
        command = _Command(request)
        cleanup.callback(command.interrupt)
        for message in messages:
            command.handle_message(message)
        code = command.follow(caller)
        if directory and code < 128:
            _send_files(directory / OUTPUT_DIR, caller)
        return code


def main() -> None:
    # With a handler here, the command does not inherit an ignored signal.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    caller = MessagePipes(reader=0, writer=1)
    with contextlib.suppress(EOFError, KeyboardInterrupt):
        caller.wait_for_messages()
        caller.send()
        try:
            caller.send(code=_run_request(caller))
        except OSError as e:
            caller.send(error=f"{e.filename}: {e.strerror}" if e.filename else e.strerror)


if __name__ == "__main__":
    main()
