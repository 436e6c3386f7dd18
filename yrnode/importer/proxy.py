"""Read the start of a proxy or router, with the addresses of the servers behind it."""

import os
import re
from collections.abc import Sequence
from dataclasses import dataclass

from yrnode.importer.flags import HostPort, ParsedFlags, get_flag_words, parse_host_port, parse_number
from yrnode.importer.model.import_notes import ImportNotes, ScriptLine
from yrnode.importer.model.partial_values import is_known
from yrnode.importer.model.started_process import StartedProcess, is_python

SAMPLE_PROXY = "load_balance_proxy_server_example.py"
PREFILL = "prefill"
DECODE = "decode"
GROUPS = "groups"
"""The keys of `router` that name groups."""
PROXY_PORT = 8000
_VLLM_ROUTER_PORT = 30000
_KINDS = {
    SAMPLE_PROXY: "ascend-proxy",
    "load_balance_proxy_layerwise_server_example.py": "layerwise-proxy",
    **dict.fromkeys(("vllm-router", "vllm_router.launch_router"), "vllm-router"),
}
_SERVER_LIST = re.compile(
    r"(prefill|decode|encode|pd|server|worker|backend|upstream)[a-z_-]*[-_](hosts?|urls?|instances)"
    r"|prefill|decode|backends?|upstreams?|static-backends"
)
_BOOTSTRAP_PORT = re.compile(r"--prefill[ =]\S+ [0-9]+")
_PROXY_NAME = re.compile(r"proxy|router|gateway|balanc|(?<![a-z])lb(?![a-z])")


@dataclass(eq=False)
class ProxyCommand:
    process: StartedProcess
    kind: str
    """The value of `router.kind`."""
    script: str
    host: str
    port: int
    backends: dict[str, list[HostPort]]
    """The servers behind it, by the key of `router` that names their groups."""
    args: ParsedFlags
    """Its other flags."""

    @property
    def source(self) -> ScriptLine:
        return self.process.source

    @property
    def program(self) -> str:
        """The Python interpreter or vllm-router, as a key of `bin` needs it."""
        first = self.process.argv[0]
        if self.kind == "vllm-router":
            return os.path.join(os.path.dirname(first), "vllm-router")
        return first if is_python(first) else ""


def find_program_name(argv: Sequence[str]) -> str:
    """Return the program, or the script or module that Python runs."""
    if is_python(argv[0]) and "-c" not in argv[1:3]:
        return next((word for word in argv[1:] if not word.startswith("-")), argv[0])
    return argv[0]


def is_proxy(argv: Sequence[str]) -> bool:
    """Return whether the command is a known proxy, or lists servers and has a port or the name of a proxy."""
    name = os.path.basename(find_program_name(argv))
    flags = ParsedFlags(argv)
    if name in _KINDS or "prefiller-hosts" in flags:
        return not {"help", "version"} & flags.keys()
    signs = "port" in flags, bool(_PROXY_NAME.search(name))
    if any(_list_backends(argv, flags).values()):
        return any(signs)
    return all(signs) and any("http://" in word for word in argv)


def parse_proxy(process: StartedProcess, notes: ImportNotes) -> ProxyCommand:
    script = find_program_name(process.argv)
    flags = ParsedFlags(process.argv[process.argv.index(script) + 1 :])
    name = os.path.basename(script)
    is_like_sample = "prefiller-hosts" in flags
    kind = _KINDS.get(name, "ascend-proxy" if is_like_sample and not is_known(name) else "command")
    has_defaults = is_like_sample or name in _KINDS
    default_port = _VLLM_ROUTER_PORT if kind == "vllm-router" else PROXY_PORT
    port = flags.pop_number("port", default_port if has_defaults else None)
    if port is None:
        notes.unresolved.add(process.source, "--port", f"not known, so {default_port} is used; correct router.port")
    host = flags.pop_text("host") or ("localhost" if has_defaults else "")
    backends = _list_backends(process.argv, flags)
    for flag in [flag for flag in flags if _SERVER_LIST.fullmatch(flag)]:
        words = flags.pop_words(flag)
        ports = flags.pop_words(_find_ports_flag(flag, flags))
        if ports and len(ports) != len(words):
            notes.not_read.add(process.source, f"--{flag}", f"{len(words)} hosts, but {len(ports)} ports")
    # yrnode registers only the servers of its groups, and none with a bootstrap port.
    if kind == "vllm-router" and (not any(backends.values()) or _BOOTSTRAP_PORT.search(" ".join(process.argv))):
        kind = "command"
    if kind != "command":
        flags.report_unexpected(process.source, notes)
    for variable in process.unset:
        notes.dropped.add(process.source, f"unset {variable}", "yrnode passes no proxy settings to the router")
    return ProxyCommand(process, kind, script, host, port or default_port, backends, flags)


def _find_ports_flag(hosts_flag: str, flags: ParsedFlags) -> str:
    """Return the flag with the ports for these hosts, which argparse accepts without its last letter too."""
    stem = re.sub(r"hosts?$", "port", hosts_flag)
    return next((name for name in (f"{stem}s", stem) if stem != hosts_flag and name in flags), "")


def _list_backends(argv: Sequence[str], flags: ParsedFlags) -> dict[str, list[HostPort]]:
    found: dict[str, list[HostPort]] = {PREFILL: [], DECODE: [], GROUPS: []}
    flag = ""
    ports: list[str] = []
    # vllm-router takes its flags several times.
    for word in argv:
        value = word
        if word.startswith("--"):
            flag, _, value = word[2:].partition("=")
            ports = list(get_flag_words(flags.get(_find_ports_flag(flag, flags), True)))
        for item in filter(None, value.split(",")) if _SERVER_LIST.fullmatch(flag) else ():
            host, port = parse_host_port(re.sub(r"(?<=[0-9])/.*", "", item))
            if ports or port is not None or "://" in item:
                key = next((key for key in (PREFILL, DECODE) if flag.startswith(key)), GROUPS)
                found[key].append((host, parse_number(ports.pop(0)) if ports else port))
    return found
