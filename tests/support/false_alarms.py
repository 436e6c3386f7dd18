"""Watch a healthy cluster for problems, for as many seconds as YRNODE_TEST_HEALTHY_S gives."""

import os
import time

HEALTHY_S = float(os.environ.get("YRNODE_TEST_HEALTHY_S", "0"))


def assert_no_problem(read_statuses, seconds=HEALTHY_S, except_for=None):
    """`read_statuses`: a function for each node. `except_for`: a part of the detail of a problem that is true."""
    end = time.monotonic() + seconds
    seen = {}
    while time.monotonic() < end:
        time.sleep(2)
        for status in (read() for read in read_statuses):
            assert status["ready"], status["reasons"]
            seen |= {problem["text"]: problem["detail"] for problem in status["problems"]}
    print(f"problems within {seconds:g} s: {seen or 'none'}")
    assert not {text: detail for text, detail in seen.items() if not except_for or except_for not in detail}
