"""Fixtures for the tests that cannot share their stack with all others of their file."""

import pytest

from tests.support.quick_commands import quick_commands  # noqa: F401  a fixture


@pytest.fixture
def unused_stack(current_stack):
    """For a test that counts from the start of its stack. As the first test of a file, it costs no further start."""
    current_stack.close()


@pytest.fixture
def ruined_stack(current_stack):
    """For a test that does not undo its changes. As the last test of a file, it costs no further start."""
    yield
    current_stack.close()
