"""Turn the moves of a host's containers into one shell script, which the host completes without the operator."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from yrnode.config.paths import PROGRAMS_DIR, VERSION_LINK
from yrnode.deploy.containers.container_state import CURRENT, PREVIOUS, REPLACED, Move
from yrnode.deploy.containers.runtime import NO_RESTART, Runtime
from yrnode.deploy.ssh.shell import UNIT

_SAVED_LINKS = PROGRAMS_DIR.with_name("replaced")
"""Where the links to yrnode and its programs are saved for a rollback. Another image may have another Python."""
_SAVE_LINKS = f"""
rm -rf {_SAVED_LINKS}; mkdir -p {_SAVED_LINKS} {PROGRAMS_DIR}
cp -a {PROGRAMS_DIR} {_SAVED_LINKS}
[ ! -L {VERSION_LINK} ] || cp -a {VERSION_LINK} {_SAVED_LINKS}
"""
_RESTORE_LINKS = f"""
if [ -L {_SAVED_LINKS}/venv ]; then
    ln -sfn "$(readlink {_SAVED_LINKS}/venv)" {VERSION_LINK}
    rm -rf {PROGRAMS_DIR}; cp -a {_SAVED_LINKS}/bin {PROGRAMS_DIR}
fi
"""
_EXCHANGES = {Move.CREATE, Move.USE_PREVIOUS, Move.USE_REPLACED}


@dataclass(frozen=True)
class ContainerScript:
    runtime: Runtime
    directories: Sequence[str]
    """The directories to which the node writes."""
    create_arguments: Sequence[str] = ()
    before_start: Sequence[str] = ()
    """Commands that must wait until the old container has stopped."""

    def list_commands(self, moves: Sequence[Move]) -> Iterator[str]:
        has_unit = self.runtime.has_systemd
        if has_unit:
            # Also after a failure, because the unit retries the start.
            yield f"trap 'systemctl start --no-block {UNIT}' EXIT"
        yield shlex.join(["mkdir", "-p", "-m", "711", "--", *self.directories])
        for move in moves:
            if has_unit and move is Move.STOP_REPLACED and _EXCHANGES.intersection(moves):
                yield f"systemctl stop {UNIT}"
            yield from self._translate(move)
        if Move.START not in moves:
            yield from self.before_start

    def _translate(self, move: Move) -> list[str]:
        runtime = self.runtime
        match move:
            case Move.SET_ASIDE:
                return [_SAVE_LINKS, runtime.format("rename", CURRENT, REPLACED)]
            case Move.STOP_REPLACED:
                return [runtime.format("stop", REPLACED), runtime.format_policy_change(REPLACED, NO_RESTART)]
            case Move.DISCARD:
                return runtime.format_removal(CURRENT)
            case Move.KEEP_AS_PREVIOUS:
                return self.keep_as_previous(CURRENT)
            case Move.USE_REPLACED:
                policy = runtime.format_policy_change(REPLACED, runtime.restart_policy)
                return [_RESTORE_LINKS, policy, runtime.format("rename", REPLACED, CURRENT)]
            case Move.USE_PREVIOUS:
                return runtime.format_rename(PREVIOUS, CURRENT, runtime.restart_policy)
            case Move.CREATE:
                return [runtime.format("create", *self.create_arguments)]
            case Move.START:
                return [*self.before_start, runtime.format("start", CURRENT)]

    def keep_as_previous(self, name: str) -> list[str]:
        rename = self.runtime.format_rename(name, PREVIOUS, NO_RESTART)
        return [*self.runtime.format_removal(PREVIOUS), *rename]
