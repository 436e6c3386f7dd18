"""Check that the users of the components exist, and can read what their components need."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from yrnode.model.layout import SERVICE
from yrnode.model.spec import Account, ComponentSpec
from yrnode.process.directories import is_private
from yrnode.programs.base.preflight.finding import Finding, PreflightContext
from yrnode.programs.base.spec.account import list_missing_capabilities
from yrnode.programs.base.spec.python_programs import find_script_python

NAME = "users"
DEVICES = Path("/dev")
TEST_TIMEOUT_S = 5.0
_PRINT_FIRST_DENIED = 'while [ $# -gt 0 ]; do test "-$1" "$2" || { printf %s "$2"; exit; }; shift 2; done'
"""A shell script. Its arguments are pairs of an access (r or x) and a path."""


@dataclass(frozen=True)
class DeniedPath:
    """A path that a component's user cannot read.

    `obstacle`: the path itself, or a directory above it that the user cannot enter.
    """

    path: Path
    obstacle: Path


def check_account_setup(context: PreflightContext) -> list[Finding]:
    can_start = Finding.ok("accounts", "yrnode can start every component as its user")
    return evaluate_account_setup(context.specs) or [can_start]


def evaluate_account_setup(specs: Sequence[ComponentSpec]) -> list[Finding]:
    """Return the users that are missing, or that yrnode cannot start processes as."""
    missing = list_missing_capabilities() if any(spec.account for spec in specs) else []
    found = []
    users = {(get_user_key(spec), spec.account): spec.name for spec in specs if spec.account}
    for (key, account), name in users.items():
        if account.uid < 0:
            message = f"this host has no user {account.name}"
            advice = "create it or correct the name"
        elif missing:
            message = f"yrnode cannot start processes as {account.name} without {', '.join(missing)}"
            advice = f"run yrnode as root with these capabilities, or remove {key}"
        else:
            continue
        found.append(replace(Finding.start_blocker("accounts", f"{key}: {message}", "", advice), component=name))
    return found


def check_accounts(context: PreflightContext) -> list[Finding]:
    specs = [spec for spec in context.specs if spec.account is not None and spec.account.uid >= 0]
    if not specs:
        return [Finding.not_applicable(NAME, "all components run as yrnode's own user")]
    if list_missing_capabilities():
        return [Finding.not_applicable(NAME, "only root can test the permissions of other users")]
    # The ranks of a group need the same files.
    needs: dict[tuple[str, tuple[Path, ...]], ComponentSpec] = {}
    for spec in specs:
        needs.setdefault((get_user_key(spec), tuple(list_required_paths(spec))), spec)
    found: list[Finding] = []
    for (key, paths), spec in needs.items():
        found += _check_paths(key, spec, paths)
    users = dict.fromkeys(f"{get_user_key(spec)} {spec.account.name}" for spec in specs if spec.account)
    return found or [Finding.summary(NAME, f"can read what their components need: {', '.join(users)}")]


def get_user_key(spec: ComponentSpec) -> str:
    """Return the key of the cluster file that names the component's user."""
    if spec.kind == SERVICE:
        return f"services.{spec.name.rpartition('/')[2]}.user"
    return f"groups.{spec.group}.user" if spec.group else f"{spec.kind}.user"


def list_required_paths(spec: ComponentSpec) -> Iterator[Path]:
    """Yield the program, its interpreter, the files on its command line (all of a model), and a rank's NPUs."""
    yield Path(spec.argv[0])
    yield Path(find_script_python(spec.argv[:1]))
    if spec.kind == SERVICE:
        # What it does with a path in its arguments is unknown.
        return
    for argument in spec.argv[1:]:
        path = Path(argument.partition("=")[2] if argument.startswith("--") and "=" in argument else argument)
        if not path.is_absolute() or path in (spec.data_dir, *spec.created_dirs):
            continue
        if path == spec.private_key and path.exists() and is_private(path):
            # yrnode makes it readable for the user before the start.
            continue
        yield path
        if path.is_dir():
            yield from sorted(entry for entry in path.iterdir() if entry.is_file())
    if spec.group:
        yield from sorted(DEVICES.glob("davinci*"))


def find_denied_path(account: Account, read: Sequence[Path], reached: Sequence[Path] = ()) -> DeniedPath | None:
    """Start a process as the user, and return the first path that it cannot read or reach.

    Paths in `read` that do not exist are ignored. Those in `reached` may be created later. Raises OSError if the
    process cannot be started, and subprocess.TimeoutExpired if a file system does not respond.
    """
    existing = [path for path in read if path.is_absolute() and path.exists()]
    tests: dict[tuple[str, Path], Path] = {}
    for path in (*existing, *reached):
        for place in (path, path.resolve()):
            for parent in reversed(place.parents):
                if parent.exists():
                    tests.setdefault(("x", parent), place)
        if path in existing:
            tests.setdefault(("r", path), path)
    done = subprocess.run(
        ["/bin/sh", "-c", _PRINT_FIRST_DENIED, "sh", *(str(word) for test in tests for word in test)],
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        stdin=subprocess.DEVNULL,
        cwd="/",
        timeout=TEST_TIMEOUT_S,
        check=False,
        user=account.uid,
        group=account.gid,
        extra_groups=account.groups,
    )
    obstacle = Path(os.fsdecode(done.stdout)) if done.stdout else None
    return next((DeniedPath(path, tested) for (_, tested), path in tests.items() if tested == obstacle), None)


def evaluate_accounts(key: str, user: str, denied: DeniedPath) -> Finding:
    """Return the blocker for a path that the user cannot read. `key`: see `get_user_key`."""
    needed = ""
    if denied.path.parent == DEVICES:
        advice = f"add {user} to the group of the NPU driver: usermod -aG HwHiAiUser {user}"
    elif denied.obstacle == denied.path:
        advice = f"change its permissions (for a private key: chgrp {user} and chmod 640), or set {key}: root"
    else:
        needed = f"permission to enter {denied.obstacle}"
        advice = f"install or move it to a place that all users can read, such as /opt, or set {key}: root"
    return Finding.start_blocker(key, f"user '{user}' cannot read {denied.path}", needed, advice)


def _check_paths(key: str, spec: ComponentSpec, paths: Sequence[Path]) -> Iterator[Finding]:
    if spec.account is None:
        return
    created = [spec.working_dir, *spec.created_dirs, *filter(None, [spec.data_dir])]
    try:
        denied = find_denied_path(spec.account, paths, created)
    except (OSError, subprocess.TimeoutExpired) as e:
        message = f"the permissions of {spec.account.name} could not be tested: {e}"
        yield Finding.warning(key, message, "", "test them by hand")
        return
    if denied is not None:
        yield replace(evaluate_accounts(key, spec.account.name, denied), component=spec.name)
