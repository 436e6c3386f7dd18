"""One stack for the tests of a file, because its start takes most of a short test's time."""

import contextlib
import inspect

import pytest

_HAS_FAILED = pytest.StashKey[bool]()


def shared_stack(start):
    """Make a fixture of a generator that yields a running stack. Its arguments are fixtures of the module's scope.

        @shared_stack
        def node():
            with yrnode(node_file()) as node:
                yield node

    Each test finds the stack ready, and must undo its faults and changes. So it can also run alone.
    The stack ends with the file, after a failed test, and when a test of the file needs another shared stack.
    """
    names = list(inspect.signature(start).parameters)

    def provide(request, current_stack):
        stack = current_stack.get(start, [request.getfixturevalue(name) for name in names])
        try:
            stack.wait_ready()
        except BaseException:
            current_stack.close()
            raise
        yield stack
        if request.node.stash.get(_HAS_FAILED, False):
            current_stack.close()

    provide.__doc__ = start.__doc__
    return pytest.fixture(provide)


class _CurrentStack:
    def __init__(self):
        self._exits = contextlib.ExitStack()
        self._origin = None
        self._stack = None

    def get(self, start, arguments):
        if self._origin != (start, arguments):
            self.close()
            self._stack = self._exits.enter_context(contextlib.contextmanager(start)(*arguments))
            self._origin = start, arguments
        return self._stack

    def close(self):
        self._origin = None
        self._exits.close()


@pytest.fixture(scope="module")
def current_stack():
    with contextlib.closing(_CurrentStack()) as current:
        yield current


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    if report.failed:
        item.stash[_HAS_FAILED] = True
    return report
