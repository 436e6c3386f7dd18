"""What the scenarios of etcd, nodes and the cache's workers share."""

from tests.support.quick_commands import quick_commands  # noqa: F401  a fixture
