"""A YAML parser that stops early in a text that exceeds a limit. It would need a minute for the densest megabyte."""

from typing import Any

from ruamel.yaml import YAML
from ruamel.yaml.scanner import Scanner

from yrnode.config.limits import MAX_DEPTH, MAX_VALUES
from yrnode.config.yaml_errors import TOO_DEEP, TOO_MANY_VALUES, LimitExceeded

_TOKENS_PER_VALUE = 4
"""A key, a colon, the value and a comma."""


class _LimitedScanner(Scanner):
    _tokens_left = _TOKENS_PER_VALUE * MAX_VALUES

    def fetch_more_tokens(self) -> Any:
        self._tokens_left -= 1
        if self._tokens_left < 0:
            raise LimitExceeded(self.reader.line + 1, TOO_MANY_VALUES)
        if self.flow_level + len(self.indents) > MAX_DEPTH + 1:
            raise LimitExceeded(self.reader.line + 1, TOO_DEEP)
        return super().fetch_more_tokens()


def create_parser() -> YAML:
    """For one text. It raises LimitExceeded besides its own errors."""
    parser = YAML(typ="safe", pure=True)
    parser.Scanner = _LimitedScanner
    return parser
