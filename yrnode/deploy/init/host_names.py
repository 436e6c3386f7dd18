"""Read lists of hosts as operators type them."""

import os
import re
from collections.abc import Iterator

from yrnode.config.characters import describe_character, find_misleading_character
from yrnode.config.cluster import SSH_PATTERN
from yrnode.model.errors import UsageError

MAX_HOSTS = 1000
_ADVICE = "use names such as npu1,admin@npu2 or 'npu[1-8]'"
_NUMBERS = re.compile(r"\[(\d{1,6}(-\d{1,6})?(,\d{1,6}(-\d{1,6})?)*)\]", re.ASCII)
_ADDRESS_RANGE = re.compile(r"(?P<user>.*@)?(?P<net>(?:\d+\.){3})(?P<first>\d+)-(?P=net)?(?P<last>\d+)")
_WITH_PORT = re.compile(r"[^:/]+:\d{1,5}")
_NAME_OF_LIST = re.compile(r"/|hosts|hostfile|nodes|\.(txt|list|lst|ini|cfg|conf|csv|ya?ml)$")


def expand_hosts(*words: str) -> list[str]:
    """Return the names for ssh: `a,npu[08-10,12]` is a, npu08, npu09, npu10 and npu12."""
    text = re.sub(r"\{(\d+)\.\.(\d+)\}", r"[\1-\2]", " ".join(words))
    hosts: list[str] = []
    ahead = list(filter(None, re.split(r"[,\s]+(?![^\[]*\])", text)))
    if not ahead:
        raise UsageError(f"{text!r} is not a valid host; {_ADVICE}")
    while ahead:
        word = ahead.pop(0)
        if found := _NUMBERS.search(word):
            ahead[:0] = (word.replace(found[0], number, 1) for number in _expand_numbers(found[1]))
        else:
            _reject_mistakes(word)
            # ssh takes a port only in a URL.
            hosts.append(f"ssh://{word}" if _WITH_PORT.fullmatch(word) else word)
        if len(hosts) + len(ahead) > MAX_HOSTS:
            raise UsageError(f"{text!r} has more than {MAX_HOSTS} hosts")
    return hosts


def _reject_mistakes(word: str) -> None:
    if found := find_misleading_character(word):
        raise UsageError(f"{word!r} is not a valid host: it contains {describe_character(found[0])}")
    if found := _ADDRESS_RANGE.fullmatch(word):
        spelling = found.expand(r"\g<user>\g<net>[\g<first>-\g<last>]")
        raise UsageError(f"{word!r} is not a valid host; for a range, use {spelling!r}")
    # Any other file may be named after its host.
    if os.path.isfile(word) and _NAME_OF_LIST.search(word):
        raise UsageError(f'{word!r} is a file; for the hosts in it use "$(cat {word})", for a host ssh://{word}')
    if not re.fullmatch(SSH_PATTERN, word) or ".." in word or "/" in word.removeprefix("ssh://"):
        raise UsageError(f"{word!r} is not a valid host; {_ADVICE}")


def _expand_numbers(text: str) -> Iterator[str]:
    for part in text.split(","):
        first, _, last = part.partition("-")
        if not (numbers := range(int(first), int(last or first) + 1)):
            raise UsageError(f"[{part}] is an empty range; put the lower number first")
        yield from (str(number).zfill(len(first)) for number in numbers)
