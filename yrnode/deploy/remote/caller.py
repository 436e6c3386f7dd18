"""The operator's end of a command that runs on a node or in a container. `runner.py` is the other end.

It shows the command's output, passes on typed input and signals, and saves the files that the command writes. A host
with a container runs this with Python 3.7 or later.
"""

from __future__ import annotations

import base64
import contextlib
import os
import select
import signal
import tempfile
from collections.abc import Iterator
from typing import Any

from yrnode.deploy.remote.file_arguments import FileArguments
from yrnode.deploy.remote.runner import CHUNK_BYTES, MessagePipes, write_all
from yrnode.model.errors import CommandFailed
from yrnode.model.text import QUESTION_END

_STDIN, _STDOUT, _STDERR = range(3)
_VARIABLES = ("TERM", "COLORTERM", "NO_COLOR")
"""The variables that describe the terminal.

The runner unsets those that are missing here, since sudo sets TERM=unknown.
"""
_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGWINCH)


class ForwardedCommand:
    """A yrnode command that runs on a node or in a container, attached to this terminal.

    `runner` is the connection to `runner.py`. `place` names where that runs, for messages.
    """

    def __init__(self, runner: MessagePipes, files: FileArguments, place: str) -> None:
        self._runner = runner
        self._files = files
        self._place = place
        # One pipe for both keeps the order of their lines.
        self._outputs = [_STDOUT] if os.path.sameopenfile(_STDOUT, _STDERR) else [_STDOUT, _STDERR]
        self._unwritten = dict.fromkeys(self._outputs, b"")
        self._last_bytes = b""
        self._poll = select.poll()
        self._ending_signal = 0
        self._received = tempfile.SpooledTemporaryFile(CHUNK_BYTES)  # noqa: SIM115  `run` closes it

    def run(self, *program: str) -> int:
        """Run the command, and return its exit code.

        `program` is the command line that starts yrnode at the far end.
        """
        self._runner.send(
            argv=[*program, *self._files.argv],
            env={name: os.environ.get(name) for name in _VARIABLES},
            directory=self._files.directory,
            files=self._files.sent,
            can_ask=os.isatty(_STDIN),
            outputs=[(number, os.isatty(number)) for number in self._outputs],
            size=_read_terminal_size(),
        )
        try:
            with self._received, self._forward_signals():
                return self._follow()
        except EOFError:
            if self._ending_signal:
                return 128 + self._ending_signal
            outcome = "the command was not retried, but may have taken effect: see yrnode status"
            raise CommandFailed(f"connection to {self._place} lost; {outcome}") from None

    def _follow(self) -> int:
        messages = self._receive_messages()
        while True:
            message = next(messages)
            if "output" in message:
                self._show_output(message["output"], base64.b64decode(message["data"]))
            elif "part" in message:
                self._received.write(base64.b64decode(message["part"]))
            elif "file" in message:
                self._save_file(message["file"], message["mode"])
            elif "error" in message:
                raise CommandFailed(f"{self._place}: {message['error']}")
            else:
                for number in self._outputs:
                    self._flush(number)
                return int(message["code"])

    def _receive_messages(self) -> Iterator[dict[str, Any]]:
        """Yield the runner's messages. Meanwhile, pass on the operator's input, and that stdout was closed."""
        self._poll.register(self._runner.reader, select.POLLIN)
        # Errors and hang-ups are reported without being requested.
        self._poll.register(_STDOUT, 0)
        while True:
            for descriptor, _ in self._poll.poll():
                if descriptor == _STDIN:
                    self._poll.unregister(_STDIN)
                    self._runner.send(answer=os.read(_STDIN, CHUNK_BYTES).decode(errors="replace").strip())
                elif descriptor == _STDOUT:
                    self._poll.unregister(_STDOUT)
                    self._runner.send(closed=_STDOUT)
                else:
                    yield from self._runner.receive()

    def _show_output(self, number: int, data: bytes) -> None:
        self._unwritten[number] += data
        self._last_bytes = (self._last_bytes + data)[-len(QUESTION_END) :]
        # Only an answer is read, so that a command takes no input that is meant for the shell.
        is_question = self._last_bytes == QUESTION_END.encode() and os.isatty(_STDIN)
        if is_question:
            self._poll.register(_STDIN, select.POLLIN)
        # A file is not announced before it has arrived.
        if self._files.destination:
            return
        # An incomplete line may end within a path.
        if is_question or data.endswith(b"\n") or not self._files.directory:
            self._flush(number)

    def _flush(self, number: int) -> None:
        data = self._files.restore_paths(self._unwritten[number])
        self._unwritten[number] = b""
        write_all(number, data)

    def _save_file(self, name: str, mode: int) -> None:
        self._received.seek(0)
        self._files.save_file(name, mode, self._received)
        self._received.seek(0)
        self._received.truncate()

    @contextlib.contextmanager
    def _forward_signals(self) -> Iterator[None]:
        numbers = [number for number in _SIGNALS if signal.getsignal(number) != signal.SIG_IGN]
        handlers = {number: signal.signal(number, self._forward_signal) for number in numbers}
        try:
            yield
        finally:
            for number, handler in handlers.items():
                signal.signal(number, handler)

    def _forward_signal(self, number: int, frame: object) -> None:
        """Pass a signal on to the command, which can then restore the terminal and exit.

        A second Ctrl-C or other ending signal does not wait for that.
        """
        if number != signal.SIGWINCH:
            if self._ending_signal:
                raise EOFError
            self._ending_signal = number
        self._runner.send(signal=signal.Signals(number).name, size=_read_terminal_size())


def _read_terminal_size() -> tuple[int, int]:
    """Return columns and lines, or zeros without a terminal."""
    for descriptor in (_STDOUT, _STDERR, _STDIN):
        with contextlib.suppress(OSError):
            return os.get_terminal_size(descriptor)
    return 0, 0
