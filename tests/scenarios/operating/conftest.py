"""Fixtures that the scenarios of operating share with the tests of whole nodes."""

from tests.node.conftest import quick_commands, thread_pool  # noqa: F401  fixtures
