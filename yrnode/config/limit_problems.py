"""Find the first count or size that exceeds its limit. Nothing else may be derived from such a file."""

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate, chain

from yrnode.config import layout, limits
from yrnode.config.arguments import (
    format_arguments,
    list_arg_tables,
    list_env_layers,
    merge_rank_args,
    merge_rank_env,
)
from yrnode.config.cluster import Cluster
from yrnode.config.references import TOO_LONG, measure_command
from yrnode.config.yaml import KeyPath, KeyProblem

_SPLIT = "split the cluster"
_TEXT_OR_BRACKET = re.compile(r'"(?:[^"\\]|\\.)*"?|([][{}])')


def find_exceeded_limit(cluster: Cluster) -> KeyProblem | None:
    """Return the first limit that the file exceeds, if any.

    Each step relies on the limits of the previous ones. The values may still contradict each other.
    """
    steps = (_check_counts, _check_devices, _check_nesting, _check_commands)
    return next(chain.from_iterable(check(cluster) for check in steps), None)


def _check_counts(cluster: Cluster) -> Iterator[KeyProblem]:
    counts: list[tuple[KeyPath, int, int, str]] = [
        (("nodes",), len(cluster.nodes), limits.MAX_NODES, _SPLIT),
        (("groups",), len(cluster.groups), limits.MAX_GROUPS, _SPLIT),
        (("services",), len(cluster.services), limits.MAX_SERVICES, "let one service name several nodes"),
        (("router", "nodes"), len(cluster.router.nodes) if cluster.router else 0, limits.MAX_ROUTERS, "list fewer"),
    ]
    for path, count, limit, advice in counts:
        if count > limit:
            yield path, f"there are {count:,}, and the limit is {limit:,}; {advice}"
    if sum(map(len, cluster.nodes)) > limits.MAX_NODE_NAMES_LENGTH:
        limit_text = limits.format_length(limits.MAX_NODE_NAMES_LENGTH)
        yield ("nodes",), f"their names together have more than {limit_text}; use shorter ones"


def _check_devices(cluster: Cluster) -> Iterator[KeyProblem]:
    most = f"more than {limits.MAX_NODE_DEVICES:,}"
    by_node: Counter[str] = Counter()
    total = 0
    for name, group in cluster.groups.items():
        path: KeyPath = ("groups", name)
        if group.tensor_parallel > limits.MAX_NODE_DEVICES:
            yield (*path, "tensor_parallel"), f"a rank would have {most} NPUs, which is the limit; use fewer"
        for table, args in list_arg_tables(path, group):
            flag = next((flag for flag in layout.PARALLEL_FLAGS if flag in args), None)
            if flag and layout.count_devices(group, group.args | dict(args)) > limits.MAX_NODE_DEVICES:
                yield (*table, flag), f"a rank would have {most} NPUs, which is the limit; use smaller sizes"
        width = max(1, layout.get_devices_per_part(group))
        for node, count in group.ranks.items():
            by_node[node] += count * width
            total += count * width
            if by_node[node] > limits.MAX_NODE_DEVICES:
                text = f"the ranks on {node} would have {most} NPUs, which is the limit; use fewer ranks"
                yield (*path, "ranks", node), text
        if total > limits.MAX_DEVICES:
            text = f"all groups would have more than {limits.MAX_DEVICES:,} NPUs, which is the limit; {_SPLIT}"
            yield (*path, "ranks"), text


def _check_nesting(cluster: Cluster) -> Iterator[KeyProblem]:
    """Yield the flags whose values are nested too deeply.

    JSON in quotes and the dots of a flag are nested values too, which the YAML parser has not counted.
    """
    for name, group in cluster.groups.items():
        for table, args in list_arg_tables(("groups", name), group):
            for flag, value in args.items():
                if max(map(_measure_depth, format_arguments({flag: value})), default=0) > limits.MAX_DEPTH:
                    yield (*table, flag), f"it has more than {limits.MAX_DEPTH} levels; reduce the nesting"


def _measure_depth(word: str) -> int:
    flag, _, value = word.partition("=") if word.startswith("--") else ("", "", word)
    brackets = filter(None, _TEXT_OR_BRACKET.findall(value) if value.lstrip().startswith(("{", "[")) else ())
    return max(accumulate((1 if bracket in "{[" else -1 for bracket in brackets), initial=flag.count(".")))


def _check_commands(cluster: Cluster) -> Iterator[KeyProblem]:
    total = 0
    for path, length in chain(_measure_servers(cluster), _measure_others(cluster)):
        total += length
        if length > limits.MAX_COMMAND_LENGTH:
            yield path, TOO_LONG
        if total > limits.MAX_COMMANDS_LENGTH:
            limit = limits.format_length(limits.MAX_COMMANDS_LENGTH)
            yield path, f"all processes together get more than {limit} of flags and variables; shorten them"


def _measure_servers(cluster: Cluster) -> Iterator[tuple[KeyPath, int]]:
    """Yield for each process its key, or that of the variable that exceeds the limit, and its length."""
    for name, group in cluster.groups.items():
        measured: dict[tuple[str, int | None], tuple[KeyPath, int]] = {}
        for server in layout.list_group_servers(name, group):
            place = server.node, server.first_rank if str(server.first_rank) in group.per_rank else None
            if server.node in cluster.nodes:
                measured[place] = measured.get(place) or _measure_server(cluster, server)
                yield measured[place]


def _measure_server(cluster: Cluster, server: layout.Server) -> tuple[KeyPath, int]:
    group = cluster.groups[server.group]
    args = format_arguments(merge_rank_args(group, server.node, server.first_rank))
    words = (*cluster.bin.vllm, group.model, group.kv_connector.model_dump_json(), *args, *group.unset)
    length, variable = measure_command(words, merge_rank_env(cluster, group, server.node, server.first_rank), {})
    layers = reversed(list_env_layers(cluster, server.group, server.node))
    return next(((*path, variable) for path, env in layers if variable in env), ("groups", server.group)), length


def _measure_others(cluster: Cluster) -> Iterator[tuple[KeyPath, int]]:
    for key, service in cluster.services.items():
        yield from [_measure_program(("services", key), service.argv, service.env)] * len(service.nodes)
    if router := cluster.router:
        words = (*(router.argv or ()), *format_arguments(router.args))
        yield from [_measure_program(("router",), words, router.env)] * len(router.all_nodes)
    if cluster.datasystem.enabled:
        words = (*cluster.bin.dscli, *format_arguments(cluster.datasystem.args))
        yield from [_measure_program(("datasystem",), words, {})] * len(cluster.nodes)


def _measure_program(path: KeyPath, words: Sequence[str], env: Mapping[str, str]) -> tuple[KeyPath, int]:
    length, variable = measure_command(words, env, {})
    return (*path, "env", variable) if variable else path, length
