"""The options of `set`, `shopt` and `bash`. Of those that change what a script starts, only `-a` is followed."""

import re
from collections.abc import Sequence

NOT_FOLLOWED = "this option of the shell is not followed, and may change what the script starts; check the result"
# A pattern of file names gets a note with any options.
_WITHOUT_EFFECT = re.compile(
    r"[bcefhilmsuvxCEHT]|[a-z]{0,9}glob\w*|hist\w+|errexit|inherit_errexit|errtrace|functrace|hashall|monitor|noclobber"
    r"|notify|nounset|pipefail|verbose|xtrace|checkwinsize|expand_aliases|huponexit|login|noprofile|norc"
)


def split_options(words: Sequence[str]) -> tuple[dict[str, bool], list[str]]:
    """Return whether each option is switched on, by its letter or name, and the other words with any `--`."""
    options: dict[str, bool] = {}
    rest = list(reversed(words))
    while rest and rest[-1][:1] in ("-", "+") and rest[-1] != "--":
        word = rest.pop()
        for letter in [word[2:]] if word.startswith("--") else word[1:]:
            name = rest.pop() if letter in ("o", "O") and rest else letter
            options["a" if name == "allexport" else name] = word[0] == "-"
    return options, rest[::-1]


def has_effect(option: str) -> bool:
    return not _WITHOUT_EFFECT.fullmatch(option)
