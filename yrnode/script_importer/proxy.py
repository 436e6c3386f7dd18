"""Read the start of vllm-ascend's sample proxy, with the addresses of all prefill and decode servers."""

import os
from dataclasses import dataclass

from yrnode.script_importer.flags import HostPort, ParsedFlags, parse_number
from yrnode.script_importer.model.import_notes import ImportNotes, ScriptLine
from yrnode.script_importer.shell_script import ShellCommand


@dataclass
class ProxyCommand:
    source: ScriptLine
    program: str
    """The Python interpreter."""
    script: str
    host: str
    port: int | None
    prefill: list[HostPort]
    decode: list[HostPort]
    args: ParsedFlags
    env: dict[str, str]


def is_proxy(words: list[str]) -> bool:
    return any(word.partition("=")[0] == "--prefiller-hosts" for word in words)


def parse_proxy(command: ShellCommand, words: list[str], notes: ImportNotes) -> ProxyCommand:
    flags = ParsedFlags(words)
    source = command.source
    flags.report_unexpected(source, notes, leading=2)
    program = next(iter(flags.leading), "")
    for name in command.unset:
        notes.dropped.add(source, f"unset {name}", "yrnode passes no proxy settings to the router")
    return ProxyCommand(
        source=source,
        program=program if os.path.basename(program).startswith("python") else "",
        script=next((word for word in flags.leading if word.endswith(".py")), ""),
        host=flags.pop_text("host"),
        port=flags.pop_number("port"),
        prefill=_pop_servers(source, flags, "prefiller", notes),
        decode=_pop_servers(source, flags, "decoder", notes),
        args=flags,
        env=dict(command.env),
    )


def _pop_servers(source: ScriptLine, flags: ParsedFlags, kind: str, notes: ImportNotes) -> list[HostPort]:
    hosts = flags.pop_words(f"{kind}-hosts")
    ports = flags.pop_words(f"{kind}-ports")
    if len(hosts) != len(ports):
        reason = f"{len(hosts)} hosts, but {len(ports)} ports"
        notes.not_read.add(source, f"--{kind}-hosts and --{kind}-ports", reason)
        return []
    return [(host, parse_number(port)) for host, port in zip(hosts, ports, strict=True)]
