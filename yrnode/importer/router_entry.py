"""Build the `router` of the cluster file from the proxy and the groups in its lists."""

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from yrnode.config.yaml import KeyPath
from yrnode.importer.addresses import is_loopback
from yrnode.importer.flags import format_flag_value
from yrnode.importer.groups import YamlTable
from yrnode.importer.model import partial_values
from yrnode.importer.model.import_notes import ImportNotes
from yrnode.importer.model.started_process import is_address, is_python
from yrnode.importer.nodes import NodeDrafts
from yrnode.importer.proxy import DECODE, GROUPS, PREFILL, PROXY_PORT, SAMPLE_PROXY, ProxyCommand
from yrnode.importer.rank_settings import format_env
from yrnode.importer.script_paths import make_absolute
from yrnode.importer.service_entries import format_command
from yrnode.importer.vllm import ServeCommand

_ROLES = {PREFILL: "producer", DECODE: "consumer", GROUPS: "both"}


def find_proxied_groups(
    proxy: ProxyCommand, groups: Sequence[list[ServeCommand]], nodes: NodeDrafts, notes: ImportNotes
) -> dict[str, list[int]]:
    """Return the positions of the groups behind the proxy, by the key of `router` that names them."""
    own_node = nodes.find(proxy.process) or nodes[0]
    started = {
        (nodes.assign(server.process).address, server.port): at for at, group in enumerate(groups) for server in group
    }
    found: dict[str, list[int]] = {}
    for key, backends in proxy.backends.items():
        listed = []
        for host, port in backends:
            at = started.get((host, port), started.get((own_node.address, port)) if is_loopback(host) else None)
            listed.append(at)
            if at is None and is_address(host) and proxy.kind != "command":
                reason = "omitted because no script starts a server there"
                notes.unresolved.add(proxy.source, f"{key} server {host}:{port}", reason)
        # A server of the list that is not recognized may be any of its role.
        if None in listed or not any(proxy.backends.values()):
            listed += [at for at, group in enumerate(groups) if group[0].role == _ROLES[key]]
        found[key] = list(dict.fromkeys(at for at in listed if at is not None))
    # Without a counterpart, or in both lists, a server answers whole requests.
    if not (found[PREFILL] and found[DECODE]) or set(found[PREFILL]) == set(found[DECODE]):
        return {GROUPS: list(dict.fromkeys(at for positions in found.values() for at in positions))}
    return found


def is_replica(proxy: ProxyCommand, first: ProxyCommand) -> bool:
    """Return whether two proxies differ only in their nodes."""
    if proxy.kind == "command" and proxy.process.argv != first.process.argv:
        return False
    settings = [(p.kind, p.script, p.port, p.backends, p.args, p.process.env) for p in (proxy, first)]
    return settings[0] == settings[1] and proxy.process.address not in ("", first.process.address)


@dataclass
class RouterEntry:
    nodes: NodeDrafts
    notes: ImportNotes
    comments: dict[KeyPath, str]

    def build(self, proxies: Sequence[ProxyCommand], groups: Mapping[str, list[str]]) -> YamlTable:
        """Build the `router` section.

        `proxies`: replicas of one proxy. `groups`: their names, by the key of `router`.
        """
        proxy = proxies[0]
        names = [self.nodes.assign_or_guess(found.process, "router.node", self.notes).name for found in proxies]
        section = {
            **({"node": names[0]} if len(names) == 1 else {"nodes": names}),
            "port": proxy.port if proxy.port != PROXY_PORT else None,
            "kind": proxy.kind,
            **(self._build_command(proxy) if proxy.kind == "command" else self._build_script(proxy)),
            **{key: found[0] if len(found) == 1 and key != GROUPS else found for key, found in groups.items()},
            "args": self._build_args(proxy) if proxy.kind != "command" else None,
            "env": format_env(proxy.process, proxy.process.env, self.notes),
        }
        node = self.nodes.find(proxy.process) or self.nodes[0]
        if is_loopback(proxy.host) and not node.has_loopback_address:
            reason = "yrnode checks the router at its node's address, so it has to listen there; check that it may"
            self.notes.unresolved.add(proxy.source, f"--host {proxy.host}", reason)
        return {key: value for key, value in section.items() if value}

    def _build_command(self, proxy: ProxyCommand) -> YamlTable:
        argv = format_command(proxy.process, self.notes)
        if is_python(argv[0]) and not os.path.isabs(argv[0]):
            self.comments["router", "argv"] = "if yrnode and vLLM use different Pythons, set the path of vLLM's"
        self.comments["router", "health"] = "change it if the proxy has a different path"
        # The samples of vllm-ascend that take hosts and ports separately have /healthcheck.
        is_like_sample = any(word.startswith("--") and word.endswith("-hosts") for word in argv)
        return {"argv": argv, "health": "/healthcheck" if is_like_sample else "/health"}

    def _build_script(self, proxy: ProxyCommand) -> YamlTable:
        if proxy.kind == "vllm-router":
            return {}
        script = partial_values.format_unknown(make_absolute(proxy.script, proxy.process)) or SAMPLE_PROXY
        if not script.startswith("/"):
            self.comments["router", "script"] = "relative to this file; or use an absolute path"
        if not partial_values.is_known(proxy.script):
            reason = "the path of the proxy's script is not known; set it in the cluster file"
            self.notes.unresolved.add(proxy.source, "router.script", reason)
        return {"script": script}

    def _build_args(self, proxy: ProxyCommand) -> YamlTable:
        args = {name: format_flag_value(value) for name, value in proxy.args.items()}
        is_name = partial_values.is_known(proxy.host) and not is_address(proxy.host) and not is_loopback(proxy.host)
        return args | ({"host": proxy.host} if proxy.host and is_name else {})
