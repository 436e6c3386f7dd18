"""A YAML parser that stops early in a text that exceeds a limit. It would need a minute for the densest megabyte."""

from collections import Counter
from typing import Any

from ruamel.yaml import YAML
from ruamel.yaml.scanner import Scanner
from ruamel.yaml.tokens import BlockEntryToken, FlowEntryToken, ValueToken

from yrnode.config.limits import MAX_DEPTH, MAX_VALUES
from yrnode.config.yaml_errors import TOO_DEEP, TOO_MANY_VALUES, LimitExceeded

_TOKENS_PER_VALUE = 4
"""A key, a colon, the value and a comma."""
_ONE_PER_VALUE = (ValueToken, BlockEntryToken, FlowEntryToken)
"""A colon, a dash and a comma."""


class _LimitedScanner(Scanner):
    _tokens_left = _TOKENS_PER_VALUE * MAX_VALUES

    def __init__(self, loader: Any = None) -> None:
        super().__init__(loader)
        self._counts: Counter[type] = Counter()

    def fetch_more_tokens(self) -> None:
        super().fetch_more_tokens()
        kind = type(self.tokens[-1])
        self._counts[kind] += 1
        self._tokens_left -= 1
        if self._tokens_left < 0 or (kind in _ONE_PER_VALUE and self._counts[kind] > MAX_VALUES):
            raise LimitExceeded(self.reader.line + 1, TOO_MANY_VALUES)
        if self.flow_level + len(self.indents) > MAX_DEPTH + 1:
            raise LimitExceeded(self.reader.line + 1, TOO_DEEP)


def create_parser() -> YAML:
    """Create a YAML parser for one text. It raises LimitExceeded besides its own errors."""
    parser = YAML(typ="safe", pure=True)
    parser.Scanner = _LimitedScanner
    # YAML allows an anchor to be defined again. The warning would print both lines, with any secret in them.
    parser.composer.warn_double_anchors = False
    return parser
