"""The fixtures that the scenarios of ranks share."""

import pytest

from tests.support.quick_commands import quick_commands  # noqa: F401  a fixture


@pytest.fixture(scope="module")
def faults(tmp_path_factory):
    """The directory of `--fake-faults` for a shared stack. yrnode/fake_vllm/faults.py lists its files."""
    return tmp_path_factory.mktemp("faults")
