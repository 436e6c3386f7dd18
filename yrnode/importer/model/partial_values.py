"""Values that are known only in part, such as `<IP_ADDRESS>:18481`.

The unknown part is a placeholder, a variable that the script does not set, a parameter such as `$4`, or the output of
a command. It stays in the value between two marks, so that the known part, here the port, can still be used.
"""

import re
from collections.abc import Mapping

UNKNOWN_START = "\ue000"
UNKNOWN_END = "\ue001"
_BLANK = "\ue002"
_TAG = "\ue003"
MARKS = (UNKNOWN_START, UNKNOWN_END, _BLANK, _TAG)
"""Characters that a script may not contain."""
# Kinds of unknown parts: `<IP_ADDRESS>`, `$NAME`, `$4`, `$(hostname)`.
PLACEHOLDER = "p"
VARIABLE = "v"
PARAMETER = "n"
OUTPUT = "s"
_FORMATS = {PLACEHOLDER: "<{}>", VARIABLE: "${{{}}}", PARAMETER: "${}", OUTPUT: "{}"}
OWN_ADDRESS = f"{UNKNOWN_START}{PLACEHOLDER}address{UNKNOWN_END}"
"""The address of the node that runs the script."""

_PART = re.compile(f"{UNKNOWN_START}([a-z])([^{UNKNOWN_START}{UNKNOWN_END}]*){UNKNOWN_END}")
_TAGGED_OUTPUT = re.compile(rf"{UNKNOWN_START}{OUTPUT}[^{UNKNOWN_END}{_TAG}]*{_TAG}(\w+){UNKNOWN_END}")
_ANGLES = re.compile(r"(?<!<)<([^\s<>|&;$()\"'`\\]{1,80}(?: [^\s<>|&;$()\"'`\\]{1,80}){0,4})>")
_PLACEHOLDER_TEXT = re.compile(
    r"[\u3000-\u9fff\uff00-\uffef]"
    r"|(?:^|[-_. ])(?:your|ips?|addr|address|port|path|name|nic|host|node|dir|model)\d*(?:$|[-_. ])",
    re.IGNORECASE,
)
_SERVER_LIST = re.compile(r"--(prefill|decode)r?([-_](host|port))?|--.*[-_](hosts|ports|urls)")
_SWITCH = re.compile(r"--((enable|disable|no)-[^.]*|headless|enforce-eager|trust-remote-code|async-scheduling|.*-lb)")
"""A flag without a value. Behind any other flag, an unknown word is read as its value. Both get a note."""


def mark_unknown(kind: str, text: str) -> str:
    return f"{UNKNOWN_START}{kind}{text}{UNKNOWN_END}"


def mark_output(text: str, variable: str = "") -> str:
    """Return the unknown part for a text such as `$(date +%F)`. It is one word.

    `variable`: the one that gets this output on each node, if `env_from` can have the command.
    """
    tag = f"{_TAG}{variable}" if variable else ""
    return mark_unknown(OUTPUT, re.sub(r"\s+", _BLANK, format_unknown(text)) + tag)


def replace_outputs(value: str) -> str:
    """Replace each output that `env_from` can provide by its variable."""
    return _TAGGED_OUTPUT.sub(lambda found: mark_unknown(VARIABLE, found[1]), value)


def is_unknown_part(value: str) -> bool:
    """Whether nothing of the value is known."""
    return bool(value) and not _PART.sub("", value)


def is_further_argument(word: str, flag: str, has_value: bool) -> bool:
    """Whether a word behind a flag is unknown and probably none of its values, as in `--port 8001 $EXTRA_ARGS`."""
    if not is_unknown_part(word) or word.startswith(UNKNOWN_START + PLACEHOLDER):
        return False
    return not _SERVER_LIST.fullmatch(flag) if has_value else bool(_SWITCH.fullmatch(flag))


def list_unknown_parts(value: str) -> list[str]:
    return [found[0] for found in _PART.finditer(value)]


def is_known(value: str) -> bool:
    """Whether all of the value is known."""
    return UNKNOWN_START not in value


def list_unknown_variables(value: str) -> list[str]:
    """List the variables in the value that the script does not set."""
    return [text for kind, text in _PART.findall(value) if kind == VARIABLE]


def order_assignments(values: Mapping[str, str]) -> dict[str, str]:
    """Put each variable before those that it reads: an unknown `${NAME}` is the value from before the script."""
    names: list[str] = []
    for name, value in values.items():
        places = [names.index(other) for other in list_unknown_variables(value) if other in names]
        names.insert(min(places, default=len(names)), name)
    return {name: values[name] for name in names}


def has_only_variables(value: str) -> bool:
    """Whether variables are the only unknown parts."""
    return all(kind == VARIABLE for kind, _ in _PART.findall(value))


def has_parameters(value: str) -> bool:
    """Whether the value contains parameters of the script, such as `$4`."""
    return any(kind == PARAMETER for kind, _ in _PART.findall(value))


def format_unknown(value: str) -> str:
    """Return the value as it is written in the script."""
    return _PART.sub(lambda m: _FORMATS[m[1]].format(m[2].partition(_TAG)[0]), value).replace(_BLANK, " ")


def mark_placeholders(text: str) -> str:
    """Mark each `<IP_ADDRESS>` in the text of a script. In bash it would be two redirections."""
    return _ANGLES.sub(
        lambda m: mark_unknown(PLACEHOLDER, m[1].replace(" ", _BLANK)) if _PLACEHOLDER_TEXT.search(m[1]) else m[0],
        text,
    )
