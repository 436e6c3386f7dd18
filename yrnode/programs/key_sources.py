"""Read which API keys their sources give now, and notice when one changes. The calls block: they read files."""

from __future__ import annotations

import contextlib
import re
import stat
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path

from yrnode.config.arguments import merge_rank_args
from yrnode.config.cluster import Cluster
from yrnode.config.group import CONFIG_FLAG, Group, RevisionKeys
from yrnode.config.layout import get_head_node
from yrnode.config.served_models import collect_api_keys
from yrnode.programs.base.spec.environment import read_script
from yrnode.programs.base.spec.host import Host
from yrnode.programs.base.spec.host_values import list_commands
from yrnode.programs.saved_keys import digest_keys
from yrnode.programs.specs import add_generated_key
from yrnode.programs.vllm.preflight.api_keys import find_key_problems, list_key_servers
from yrnode.programs.vllm.spec.api_key import API_KEY_VARIABLE, list_source_keys
from yrnode.programs.vllm.spec.config_file import find_file_args

_PATH = re.compile(r"(?<![\w./-])[\w.-]*/[\w./-]+")


def get_daemon_key(caller_env: Mapping[str, str]) -> str | None:
    return caller_env.get(API_KEY_VARIABLE)


def declines_key(group: Group) -> bool:
    """Whether the cluster file states that the group takes no key from the environment."""
    return API_KEY_VARIABLE in group.unset


def collect_keys(cluster: Cluster, engine_env: Mapping[str, str]) -> dict[str, tuple[str, ...]]:
    """Return the keys by group, apart from the groups whose config file this host cannot read."""
    known = (name for name, group in cluster.groups.items() if find_file_args(_get_head_args(group)) is not None)
    return {name: list_source_keys(cluster, cluster.groups[name], engine_env) for name in known}


def list_all_keys(hosts: Iterable[Host]) -> list[str]:
    """List the keys of all groups, to redact them in variables of any name."""
    found = (keys for host in hosts for keys in collect_keys(host.cluster, host.engine_env).values())
    return list({key for keys in found for key in keys})


def collect_usable_keys(host: Host) -> dict[str, tuple[str, ...]]:
    """Return the keys as `collect_keys` does. One that is incomplete, or the name of a variable, counts as none."""
    groups = {name: group.with_keys(RevisionKeys()) for name, group in host.cluster.groups.items()}
    cluster = host.cluster.model_copy(update={"groups": groups})
    env = add_generated_key(cluster, host.engine_env)
    problems = find_key_problems(replace(host, cluster=cluster, engine_env=env))
    missing = {problem.group for problem in problems if problem.is_missing}
    return {name: () if name in missing else keys for name, keys in collect_keys(cluster, env).items()}


def digest_needed_keys(host: Host) -> dict[str, str]:
    """Return the digests of the usable keys, for the groups whose keys this node needs."""
    cluster = host.cluster
    needed = {server.group for _, server in list_key_servers(host)}
    digests = {}
    for name, keys in collect_usable_keys(host).items():
        digest = digest_keys(keys)
        # The generated key stands in for every missing one, and must not hide that one has vanished.
        has_vanished = keys == (cluster.generated_key,) and cluster.groups[name].keys.digest not in (None, digest)
        if name in needed:
            digests[name] = "" if has_vanished else digest
    return digests


def has_same_source(old: Cluster, new: Cluster, name: str) -> bool:
    """Whether both cluster files have the group, and take its keys from the same place."""

    def describe(cluster: Cluster) -> object:
        group = cluster.groups[name]
        own = collect_api_keys(cluster, group), declines_key(group), _get_head_args(group).get(CONFIG_FLAG)
        return own, list_source_keys(cluster, group, {}), cluster.env_from, cluster.generated_key

    return name in old.groups and name in new.groups and describe(old) == describe(new)


def list_source_files(cluster: Cluster) -> Iterator[Path]:
    """Yield the files that may hold a key: the scripts, the paths in them and in commands, and the config files."""
    for script in cluster.env_scripts:
        yield script
        for word in _PATH.findall(read_script(script)):
            # The second one is for a path such as `$(dirname "$0")/key`.
            yield from (script.parent / word, script.parent / word.rpartition("/")[2])
    words = (word for _, command in list_commands(cluster.env_from) for word in _PATH.findall(command))
    configs = (str(_get_head_args(group).get(CONFIG_FLAG, "")) for group in cluster.groups.values())
    yield from (Path(word) for word in (*words, *configs) if word.startswith("/"))


def read_file_times(paths: Iterable[Path]) -> dict[Path, int]:
    """Return when each file was last changed, or 0 if it is none."""
    times = dict.fromkeys(paths, 0)
    for path in times:
        with contextlib.suppress(OSError):
            if stat.S_ISREG((found := path.stat()).st_mode):
                times[path] = found.st_ctime_ns
    return times


def _get_head_args(group: Group) -> Mapping[str, object]:
    return merge_rank_args(group, get_head_node(group), 0)
