"""Fixed seeds rarely fail alone, so `make test` runs only the first ones."""

import pytest


def with_seeds(count: int, fast: int) -> pytest.MarkDecorator:
    """Run a test twice, with a range as its argument `seeds`. The seeds after the `fast` ones are marked `long`."""
    later = pytest.param(range(fast, count), marks=pytest.mark.long)
    return pytest.mark.parametrize("seeds", [range(fast), later], ids=["first", "later"])
