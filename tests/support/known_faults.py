"""Expectations that yrnode does not meet yet. Once it does, the test fails until its mark is removed."""

import pytest


class KnownFault(Exception):
    """It is no AssertionError, so a failed set-up or wait stays a failure."""


def known_fault(reason):
    return pytest.mark.xfail(reason=reason, raises=KnownFault, strict=True)


def expect(condition, observed):
    """The one assertion that may fail in a test with the mark `known_fault`."""
    __tracebackhide__ = True
    if not condition:
        raise KnownFault(observed)
