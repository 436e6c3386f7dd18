"""Errors that a user can correct. They are shown without a traceback."""

EXIT_USAGE = 2
EXIT_INTERRUPTED = 130


class UsageError(Exception):
    """A mistake in a file, an option or a name. The command line prints it and exits with 2.

    `lines` has one line for each mistake: where it is, and what to write instead.
    """

    def __init__(self, *lines: str) -> None:
        super().__init__("\n".join(lines))
        self.lines = lines


class RequestRejected(Exception):
    """A valid request that cannot be carried out at present, with the reason in one line. The API answers 409 and the
    command line exits with 1, so that a script can distinguish the two."""


class CommandFailed(Exception):
    """The command did not do what it should. One line that says why and what to do. The command line exits with 1."""


class SeveralFailures(CommandFailed):
    """A failure with several lines, such as one for each host."""

    def __init__(self, *lines: str) -> None:
        super().__init__("; ".join(lines))
        self.lines = lines
