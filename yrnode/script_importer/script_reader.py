"""Read script files, and collect what they start. All files together describe one cluster."""

import os
import re
import stat
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from yrnode.config.characters import reject_misleading_characters
from yrnode.model.errors import UsageError
from yrnode.script_importer import deploy_env, etcd_and_worker, launch_online_dp, proxy, vllm
from yrnode.script_importer.flags import strip_wrappers
from yrnode.script_importer.interpreter import MAX_BYTES, interpret_script
from yrnode.script_importer.model.import_notes import ImportNotes, ScriptLine
from yrnode.script_importer.model.partial_values import has_parameters, is_known
from yrnode.script_importer.shell_script import ShellCommand

_SUPPORTED_SCRIPTS = (
    "give the guides' scripts: run_yr.sh, run_etcd.sh, run_yr_worker.sh, a script with vllm serve, "
    "run_dp_template.sh with server.sh, proxy.sh, or deploy_env.sh"
)
_STOPPED_BY_YRNODE = "yrnode stops what it has started"
_CHECKED_BY_YRNODE = "yrnode checks that each component works, and repeats the checks"
_NO_ENV = "etcd and the worker do not get this variable; the cluster file has no key for it"
_NOT_NEEDED = {
    **dict.fromkeys(("echo", "printf"), "it only prints a message"),
    **dict.fromkeys(("sleep", "wait", "curl", "nc"), _CHECKED_BY_YRNODE),
    **dict.fromkeys(("rm", "mkdir"), "yrnode creates its own directories and removes its own leftovers"),
    **dict.fromkeys(("kill", "pkill", "killall"), _STOPPED_BY_YRNODE),
    **dict.fromkeys(("cd", "pushd", "popd"), "each component has its own directory in state_dir"),
    **dict.fromkeys(("set", "shopt", "true", ":", "exit", "return"), "it only concerns the shell"),
}
_MESSAGE = re.compile(r"^[ \t]*(echo|printf) [^;&|\n]*$", re.MULTILINE)
_ETCDCTL_CHECKS = ("put", "get", "del", "endpoint", "version", "member")


@dataclass
class RankTemplate:
    """run_dp_template.sh: a script with `vllm serve` and parameters."""

    text: str
    server: vllm.ServeCommand
    """Its parameters have no values yet."""
    variables: dict[str, str]


@dataclass
class ScriptContents:
    """What the files start."""

    servers: list[vllm.ServeCommand] = field(default_factory=list)
    templates: list[RankTemplate] = field(default_factory=list)
    launches: list[launch_online_dp.RankLaunch] = field(default_factory=list)
    etcds: list[etcd_and_worker.EtcdCommand] = field(default_factory=list)
    workers: list[etcd_and_worker.WorkerCommand] = field(default_factory=list)
    proxies: list[proxy.ProxyCommand] = field(default_factory=list)

    def count(self) -> int:
        return sum(map(len, vars(self).values()))


def read_script_file(path: str) -> str:
    """Read the text of a script. Raises UsageError if that is not possible."""
    try:
        mode = os.stat(path).st_mode
        # A pipe would block.
        if not (stat.S_ISREG(mode) or stat.S_ISDIR(mode)):
            raise UsageError(f"{path}: not a regular file; {_SUPPORTED_SCRIPTS}")
        with open(path, "rb") as stream:
            content = stream.read(MAX_BYTES + 1)
    except (OSError, ValueError) as error:
        raise UsageError(f"{path}: {getattr(error, 'strerror', None) or error}; {_SUPPORTED_SCRIPTS}") from None
    if len(content) > MAX_BYTES:
        raise UsageError(f"{path}: larger than {MAX_BYTES // 1024} KB; {_SUPPORTED_SCRIPTS}")
    try:
        return content.decode("utf-8-sig")
    except UnicodeDecodeError:
        raise UsageError(f"{path}: not UTF-8; save it as UTF-8") from None


def read_scripts(files: Sequence[str], notes: ImportNotes, deployment: str | None = None) -> ScriptContents:
    """Read all files. Raises UsageError for a file that starts no component of the cluster."""
    contents = ScriptContents()
    for file in dict.fromkeys(map(os.path.normpath, files)):
        _FileReader(file, contents, notes).read(deployment)
    return contents


class _FileReader:
    """Collects what one file starts."""

    def __init__(self, file: str, contents: ScriptContents, notes: ImportNotes) -> None:
        self._file = file
        self._contents = contents
        self._notes = notes
        self._text = read_script_file(file)
        self._script = interpret_script(self._text, file, notes)

    def read(self, deployment: str | None) -> None:
        self._check_characters()
        count_before = self._contents.count()
        commands = self._script.commands
        passes_env = False
        if deploy_env.is_deploy_env(self._script):
            commands = [*commands, *self._build_deployment(deployment)]
            passes_env = True
        for command in commands:
            passes_env = self._read_command(command) or passes_env
        if self._contents.count() == count_before:
            raise UsageError(f"{self._file}: starts neither etcd, a worker, vLLM nor the proxy; {_SUPPORTED_SCRIPTS}")
        self._report_sourced_scripts(passes_env)
        self._report_unused_variables(passes_env)

    def _check_characters(self) -> None:
        if count := self._text.count("\r\n"):
            self._notes.dropped.add(ScriptLine(self._file, 0), f"CR at {count} line ends", "Windows line ends")
        reject_misleading_characters(_MESSAGE.sub("", self._text.replace("\r\n", "\n")), self._file)

    def _build_deployment(self, deployment: str | None) -> list[ShellCommand]:
        available = deploy_env.list_deployments(self._script)
        if not available:
            raise UsageError(f"{self._file}: no addresses; set MERGED_HOST_IP, or PRIMARY_ and SECONDARY_HOST_IP")
        if deployment not in (None, *available):
            raise UsageError(f"{self._file}: no {deployment} deployment; use --deployment {available[0]}")
        if len(available) > 1 and deployment is None:
            reason = f"the file describes two deployments, and {available[0]} is used; for the other, add this option"
            self._notes.unresolved.add(ScriptLine(self._file, 0), f"--deployment {available[1]}", reason)
        return deploy_env.build_commands(self._script, deployment or available[0], self._notes)

    def _read_command(self, command: ShellCommand) -> bool:
        """Read one command. Return whether it starts a program that gets the exported variables."""
        contents = self._contents
        notes = self._notes
        script = self._script
        variables, words = strip_wrappers(command.words)
        if variables:
            own_variables = (*command.own_variables, *variables)
            command = replace(command, env={**command.env, **variables}, own_variables=own_variables)
        start = next((at for at in range(1, len(words)) if vllm.is_serve_command(words[at:])), 0)
        if start:
            reason = "the cluster file has no key for commands before vllm"
            notes.not_read.add(command.source, " ".join(words[:start]), reason)
            words = words[start:]
        passes_env = True
        if not words or not is_known(words[0]):
            self._report_other_command(command, "")
            return False
        if vllm.is_serve_command(words):
            if any(map(has_parameters, words)):
                server = vllm.parse_serve_command(script, command, words, ImportNotes())
                contents.templates.append(RankTemplate(self._text, server, dict(script.variables)))
            else:
                contents.servers.append(vllm.parse_serve_command(script, command, words, notes))
        elif (launcher := launch_online_dp.find_launcher(words)) is not None:
            launch = launch_online_dp.parse_rank_launch(command, words[launcher + 1 :], notes)
            contents.launches += [launch] if launch else []
        elif proxy.is_proxy(words):
            contents.proxies.append(proxy.parse_proxy(command, words, notes))
        elif etcd_and_worker.is_etcd_command(words):
            contents.etcds.append(etcd_and_worker.parse_etcd_command(command, words, notes))
            passes_env = False
        elif etcd_and_worker.is_worker_command(words):
            contents.workers.append(etcd_and_worker.parse_worker_command(command, words, notes))
            passes_env = False
        else:
            self._report_other_command(command, os.path.basename(words[0]))
            return False
        notes.not_read += [note for note in command.unread_parts if note not in notes.not_read]
        if not passes_env:
            for name in command.own_variables:
                # yrnode sets this variable itself where it is needed.
                if name != "ETCD_UNSUPPORTED_ARCH":
                    notes.not_read.add(command.source, f"{name}={command.env[name]}", _NO_ENV)
        return passes_env

    def _report_other_command(self, command: ShellCommand, program: str) -> None:
        reason = _NOT_NEEDED.get(program)
        if program == "etcdctl" and any(word in _ETCDCTL_CHECKS for word in command.words):
            reason = _CHECKED_BY_YRNODE
        elif program == "dscli" and "stop" in command.words:
            reason = _STOPPED_BY_YRNODE
        if reason:
            self._notes.dropped.add(command.source, command.text, reason)
        else:
            reason = "the cluster file has no key for this command; if it is needed, run it before yrnode starts"
            self._notes.not_read.add(command.source, command.text, reason)

    def _report_sourced_scripts(self, passes_env: bool) -> None:
        """Sourced scripts are not followed. Those with an absolute path are added to `env_from`."""
        for line, path in self._script.sourced:
            if not passes_env or not is_known(path) or not path.startswith("/"):
                reason = "not followed; import it too if it starts a component, or add its absolute path to env_from"
                self._notes.not_read.add(line, f"source {path}", reason)

    def _report_unused_variables(self, passes_env: bool) -> None:
        script = self._script
        if deploy_env.is_deploy_env(script):
            return
        for name in [name for name in script.lines if name not in script.used]:
            text = f"{name}={script.variables.get(name, ' '.join(script.arrays.get(name, ())))}"
            if name not in script.exported:
                self._notes.dropped.add(script.lines[name], text, "set, but never used")
            elif not passes_env:
                self._notes.not_read.add(script.lines[name], text, _NO_ENV)
