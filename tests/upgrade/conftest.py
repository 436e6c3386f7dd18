from tests.support.quick_commands import quick_commands  # noqa: F401  a fixture
