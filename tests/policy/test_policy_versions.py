"""How two versions are compared."""

import pytest

from yrnode.model.versions import is_before


@pytest.mark.parametrize(
    ("earlier", "later"), [("0.2.0", "0.10.0"), ("", "0.2.0"), ("x", "1.0.0rc1"), ("0.2.0.dev1", "0.2.1")]
)
def test_versions_are_compared_by_their_numbers(earlier, later):
    assert is_before(earlier, later)
    assert not is_before(later, earlier)
