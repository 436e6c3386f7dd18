"""Programs that start nothing and leave nothing behind that a cluster needs, each with the reason to drop it."""

import os
import re
from collections.abc import Sequence

PRINTS = "it only prints a message"
SHELL_ONLY = "it only concerns the shell"
OUTPUT_IN_LOG_DIR = "yrnode writes the output to log_dir"
CHECKED = "yrnode checks that each component works, and repeats the checks"
QUERY = "it only reads or prints information"
_OWN_FILES = "yrnode creates its own directories and removes its own leftovers"
STOPPED = "yrnode stops what it has started"
_QUERIES = (
    "awk basename bc cat clear cut date df dirname du egrep expr file find free getconf getent grep head hostname "
    "id jobs jq logger ls lscpu lsof lspci netstat nproc paste pgrep pidof printenv ps pwd readlink realpath sed "
    "seq sort ss stat tail tput tr type uname uniq uptime wc which whoami"
)
_REASONS = {
    **dict.fromkeys(_QUERIES.split(), QUERY),
    **dict.fromkeys(("sleep", "wait", "curl", "nc", "ping"), CHECKED),
    **dict.fromkeys(("rm", "rmdir", "mkdir", "mktemp"), _OWN_FILES),
    **dict.fromkeys(("kill", "pkill", "killall", "fuser", "trap"), STOPPED),
    **dict.fromkeys(("disown", "hash", "sync"), SHELL_ONLY),
    "tee": OUTPUT_IN_LOG_DIR,
}
_ONLY_WITH = {
    "ifconfig": re.compile(r"\S*"),
    "ip": re.compile(r"(-\S+ )*(a|addr|address|l|link|r|route)( (show|list|get|s)( .*)?)?"),
    "npu-smi": re.compile(r"info\b.*"),
    "xargs": re.compile(r"((-\S+|[0-9]+|\{\}) )*((kill|echo|rm)\b.*)?"),
}
_NOT_WITH = {
    "awk": re.compile(r"system *\(|\| *\"|-i "),
    "sed": re.compile(r"(^| )(-[a-zA-Z]*i|--in-place)"),
    "find": re.compile(r"-(exec|ok)"),
    "curl": re.compile(r"(^| )(-[a-zA-Z]*O\b|(-o|--output) (?!/dev/null))|load_lora|/instances/"),
    "trap": re.compile(r"vllm serve| DEBUG"),
}
_NEEDED_FILE = re.compile(r"^/(sys|proc|etc)/|(\.(json|ya?ml|conf|cfg|ini|toml|sh|py|env|jinja)|rc)$")
_ALWAYS_SUCCEEDS = ("sleep", "wait", "rm", "mkdir", "trap", "disown", "tee", "date", "sync")


def find_drop_reason(argv: Sequence[str]) -> str | None:
    program = os.path.basename(argv[0])
    arguments = " ".join(argv[1:])[:1000]
    if program in _ONLY_WITH:
        return QUERY if _ONLY_WITH[program].fullmatch(arguments[:40]) else None
    if program in _NOT_WITH and _NOT_WITH[program].search(arguments):
        return None
    return _REASONS.get(program)


def always_succeeds(program: str) -> bool:
    return program in _ALWAYS_SUCCEEDS


def is_needed_file(path: str) -> bool:
    """Whether a file that a script writes may be read by a process, unlike a log."""
    return bool(_NEEDED_FILE.search(path))
