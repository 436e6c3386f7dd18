"""A command on a terminal of its own, where Ctrl-C and a new size send their signals."""

import contextlib
import fcntl
import os
import struct
import subprocess
import termios

from tests.support.waiting import wait_until


class TerminalCommand(contextlib.ExitStack):
    def __init__(self, argv, **options):
        super().__init__()
        self._screen, device = os.openpty()
        self.callback(os.close, self._screen)
        os.set_blocking(self._screen, False)
        self.resize(200)
        self._output = b""
        # A shell lets its background jobs ignore SIGINT.
        argv = ["env", "--default-signal=INT", "setsid", "--ctty", *argv]
        files = {"stdin": device, "stdout": device, "stderr": device}
        self.process = self.enter_context(subprocess.Popen(argv, **files | options))
        self.callback(self.process.kill)
        os.close(device)

    def read(self):
        """All output so far."""
        with contextlib.suppress(OSError):
            while data := os.read(self._screen, 65536):
                self._output += data
        return self._output.decode(errors="replace")

    def expect(self, text):
        wait_until(lambda: text in self.read(), 60, self.read)

    def type(self, text):
        os.write(self._screen, text.encode())

    def resize(self, columns):
        fcntl.ioctl(self._screen, termios.TIOCSWINSZ, struct.pack("4H", 50, columns, 0, 0))

    def wait(self):
        wait_until(lambda: self.read() and self.process.poll() is not None, 60, self.read)
        return self.process.returncode
