"""List the processes that scripts would start. No script is executed."""

import os
from collections.abc import Iterator, Sequence
from dataclasses import fields, replace

from yrnode.script_importer import deploy_env, launch_online_dp, vllm
from yrnode.script_importer.flags import strip_wrappers
from yrnode.script_importer.interpreter import interpret_script
from yrnode.script_importer.model.import_notes import ImportNotes, ScriptLine
from yrnode.script_importer.model.partial_values import OWN_ADDRESS, has_parameters
from yrnode.script_importer.model.started_process import ADDRESS_VARIABLES, RankLaunch, StartedProcess
from yrnode.script_importer.shell_script import Script, ShellCommand

_NOT_NEEDED = "echo printf sleep wait curl nc rm mkdir kill pkill killall cd pushd popd set shopt true : exit return"


def list_started_processes(
    files: Sequence[str], notes: ImportNotes, deployment: str | None = None
) -> list[StartedProcess]:
    """List the processes in the order of the files. Raises UsageError for a file that cannot be read."""
    texts = {}
    for file in dict.fromkeys(map(os.path.normpath, files)):
        with open(file, encoding="utf-8-sig") as stream:
            texts[file] = stream.read()
    scripts = [interpret_script(text, file, notes) for file, text in texts.items()]
    templates = [s.file for s in scripts if any(has_parameters(w) for c in s.commands for w in c.words)]
    found = []
    for script in (script for script in scripts if script.file not in templates):
        commands = list(script.commands)
        if deploy_env.is_deploy_env(script):
            commands += deploy_env.build_commands(script, deployment or deploy_env.list_deployments(script)[0], notes)
        for command, process in _convert(script, commands):
            at = launch_online_dp.find_launcher(list(process.argv))
            if at is None:
                found.append(process)
            elif launch := launch_online_dp.parse_rank_launch(command, list(process.argv[at + 1 :]), notes):
                here = [file for file in templates if os.path.dirname(file) == os.path.dirname(script.file)]
                public = RankLaunch(*(getattr(launch, field.name) for field in fields(RankLaunch)))
                address = process.address or launch.address
                fixed = {} if process.address else dict.fromkeys(ADDRESS_VARIABLES, address or OWN_ADDRESS)
                for file in (here or templates)[:1]:
                    for rank in range(launch.rank_count):
                        run = interpret_script(texts[file], file, notes, launch.list_parameters(rank), fixed)
                        found += [
                            replace(
                                p, env={**process.env, **p.env}, address=address, origin=launch.source, launch=public
                            )
                            for _, p in _convert(run, run.commands)
                        ]
    return found


def _convert(script: Script, commands: list[ShellCommand]) -> Iterator[tuple[ShellCommand, StartedProcess]]:
    folder = os.path.basename(os.path.dirname(os.path.abspath(script.file)))
    for command in commands:
        variables, words = strip_wrappers(command.words)
        if words and words[0] not in _NOT_NEEDED.split():
            process = StartedProcess(
                command.source,
                tuple(words),
                {**command.env, **variables},
                address=folder if vllm.is_address(folder) else "",
                origin=ScriptLine(script.file, 0),
                text=command.text,
                unset=command.unset,
                own_variables=(*command.own_variables, *variables),
                sourced=tuple(path for line, path in script.sourced if line < command.source and path[:1] == "/"),
                address_hints=tuple(script.variables[name] for name in ADDRESS_VARIABLES if name in script.variables),
                variable_lines=script.lines,
                used_variables=script.used,
                unread_parts=command.unread_parts,
            )
            yield command, process
