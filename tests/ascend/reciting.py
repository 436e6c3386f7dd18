"""Ranks whose worker recites the answers of tests/support/recited.py."""

import json

from tests.support import recited

RECITING_ENV = {"ASCEND_LAB_ANSWERS": json.dumps(recited.ANSWERS)}
CASES = ("tools", "text", "stop", "length", "schema")
PROVEN = "an interrupted test stream was resumed"
