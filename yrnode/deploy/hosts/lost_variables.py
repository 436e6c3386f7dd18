"""Find the environment variables that the operator's own ranks have, and that yrnode's ranks would lack. No I/O."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence

from yrnode.deploy.containers.run_options import DEVICES_VARIABLE
from yrnode.deploy.on_host.inspection import RankProcess
from yrnode.importer.model.started_process import find_serve_arguments, is_python
from yrnode.model.redaction import Redactor, redact_service
from yrnode.model.secrets import REDACTED, pair_with_flags
from yrnode.programs.base.preflight.finding import Finding
from yrnode.programs.base.spec.environment import ENGINE_PREFIXES
from yrnode.programs.base.spec.inherited_variables import REPORTED_PREFIXES

NAME = "rank variables"
_ADVICE = "add those that the ranks need to env, and put secrets in an env_from script"
_OF_SESSION = re.compile(
    r"_.*|.*\W.*|SHLVL|(OLD)?PWD|HOSTNAME|HOME|USER|LOGNAME|SHELL|MAIL|LANG(UAGE)?|container|PS\d|PROMPT_COMMAND"
    r"|(COLOR)?TERM|TERMCAP|LINES|COLUMNS|DISPLAY|EDITOR|PAGER|LS_COLORS|MOTD_SHOWN|STY|WINDOW|TMOUT|which_declare"
    r"|INVOCATION_ID|JOURNAL_STREAM|(LESS|HIST|TMUX|(LC|SSH|SUDO|XDG|DBUS|SYSTEMD|SELINUX|TERM|VSCODE)_).*"
)
"""Matches the variables that only describe a login or a terminal."""
_SET_BY_YRNODE = re.compile(r"(YRNODE|ETCD|ETCDCTL)_.*|no_proxy|NO_PROXY|DATASYSTEM_CLIENT_LOG_DIR|YR_CONFIG_PATH")
_SYSTEM_DIRECTORY = re.compile(r"(/usr|/usr/local|/snap|/root|/root/\.local)?/(s?bin|games)")
_SETTING_PREFIXES = (*REPORTED_PREFIXES, *ENGINE_PREFIXES, "LD_", "PYTHON", "MALLOC_", "TORCH_", "TZ")
_HARMLESS_VALUE = re.compile(r"|-?\d{1,5}|(?i:true|false|on|off)|/[a-z]+(/[\w.:/-]*)?")
_DEFAULT_PORT = "8000"


def compare_variables(
    planned: Sequence[RankProcess], running: Iterable[RankProcess] | None, of_bashrc: Mapping[str, str]
) -> list[Finding]:
    """Warn of the variables that a host's planned ranks would lose, or get with another value.

    `running` has the host's processes, or is None outside a trial. `of_bashrc` has the exports of its image's
    .bashrc.
    """
    pairs = list(_pair_ranks(running or (), planned))
    missing = {text for old, new in pairs for text in _list_missing(old.env, new)}
    changed = {text for old, new in pairs for text in _list_changed(old.env, new)}
    unread = {text for new in planned for text in _list_missing(of_bashrc, new)} - missing
    differences = {
        "yrnode's ranks would not get these variables of the running ranks": missing,
        "yrnode's ranks would get different values than the running ranks": changed,
        "the ranks do not get these variables of the image's .bashrc": unread,
    }
    found = [
        Finding.warning(NAME, f"{title}: {', '.join(sorted(texts))}", advice=_ADVICE)
        for title, texts in differences.items()
        if texts
    ]
    if pairs and not found:
        return [Finding.ok(NAME, "yrnode's ranks get the variables of the running ranks")]
    if planned and running is not None and not pairs:
        found.append(Finding.not_applicable(NAME, "no running vllm serve with the port of a rank was found"))
    return found


def is_setting(name: str, value: str) -> bool:
    """Return whether the operator may have set this variable for the ranks."""
    if name.lower().endswith("_proxy") and not value:
        # The guide's `-e http_proxy="$http_proxy"` leaves this on a host without a proxy.
        return False
    return not (_OF_SESSION.fullmatch(name) or _SET_BY_YRNODE.fullmatch(name))


def redact_variable(name: str, value: str) -> str:
    """Return the value for display. A secret may have any name, so the text of an unknown variable is hidden too."""
    if name.startswith(_SETTING_PREFIXES) or _is_list(name) or _HARMLESS_VALUE.fullmatch(value):
        return Redactor()(redact_service(value, name))
    return REDACTED


def _pair_ranks(
    running: Iterable[RankProcess], planned: Sequence[RankProcess]
) -> Iterator[tuple[RankProcess, RankProcess]]:
    """Yield each running rank with the planned rank that has its port.

    Of several, that with the most equal variables.
    """
    for old in filter(_is_rank, running):
        if successors := [new for new in planned if _find_port(new) == _find_port(old)]:
            shared = [len(new.env.items() & old.env.items()) for new in successors]
            yield old, successors[shared.index(max(shared))]


def _is_rank(process: RankProcess) -> bool:
    """Return whether the process is `vllm serve` itself.

    A wrapper such as `docker exec` has the same words in its command line, but other variables.
    """
    argv = process.argv
    # The kernel puts the interpreter and at most one option before a script.
    starts = range(3 if is_python(argv[0]) else 1)
    return any(find_serve_arguments(argv[start:]) is not None for start in starts)


def _find_port(rank: RankProcess) -> str | None:
    if "--headless" in rank.argv:
        return None
    ports = [value for flag, _, value in pair_with_flags(rank.argv) if flag == "--port" and value.isdecimal()]
    return ports[-1] if ports else _DEFAULT_PORT


def _list_missing(env: Mapping[str, str], new: RankProcess) -> Iterator[str]:
    for name, value in env.items():
        if not is_setting(name, value) or name in new.unset:
            continue
        if name not in new.env:
            yield f"{name}={_format_value(name, value)}"
        elif _is_list(name):
            present = _split_list(new.env[name])
            if lost := [entry for entry in _split_list(value) if entry not in present]:
                yield f"{_format_value(name, ':'.join(lost))} in {name}"


def _list_changed(env: Mapping[str, str], new: RankProcess) -> Iterator[str]:
    for name, value in env.items():
        # The checks run in a temporary container, where it is empty.
        if name == DEVICES_VARIABLE:
            continue
        if is_setting(name, value) and not _is_list(name) and new.env.get(name, value) != value:
            yield f"{name}={_format_value(name, new.env[name])} instead of {_format_value(name, value)}"


def _is_list(name: str) -> bool:
    return name in ("PATH", "PYTHONPATH", "LD_LIBRARY_PATH", "LD_PRELOAD", "CMAKE_PREFIX_PATH")


def _split_list(value: str) -> list[str]:
    entries = dict.fromkeys(entry.rstrip("/") for entry in re.split("[: ]", value))
    return [entry for entry in entries if entry and not _SYSTEM_DIRECTORY.fullmatch(entry)]


def _format_value(name: str, value: str) -> str:
    shown = redact_variable(name, value)
    return shown if shown == REDACTED else shlex.quote(shown)
