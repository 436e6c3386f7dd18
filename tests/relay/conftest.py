"""Most of these tests start a relay, whose imports would take longer than the test."""

import pytest


@pytest.fixture(autouse=True)
def _fork_relays(forked_programs):
    pass
