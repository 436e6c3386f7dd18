"""Find settings of the router that contradict each other or the groups behind it."""

from collections.abc import Iterator

from yrnode.config.cluster import Cluster
from yrnode.config.error_messages import suggest_word
from yrnode.config.handoff_problems import find_handoff_problem
from yrnode.config.layout import is_encoder_group
from yrnode.config.relay import ADD_RELAY, Relay
from yrnode.config.routed_groups import list_ordinary_groups, list_pipelines, list_pools
from yrnode.config.router import Router
from yrnode.config.served_models import (
    collect_api_keys,
    describe_slash_difference,
    divide_by_model,
    list_request_names,
)
from yrnode.config.yaml import KeyPath, KeyProblem
from yrnode.model.layout import RELAY
from yrnode.relay.protocol.messages import ANY_MODEL

_WRONG_ROLES = {"prefill": "consumer", "decode": "producer"}
_ROUTING_BY_MODEL = ("vllm-router", "relay")


def find_router_problems(cluster: Cluster, router: Router) -> Iterator[KeyProblem]:
    if router.address is not None:
        yield from _check_address(router.address, router.nodes, cluster)
    if router.is_relay and (misfits := list(_check_relay_kind(router))):
        yield from misfits
        return
    if router.relay is not None:
        yield from _check_relay(cluster, router, router.relay)
    elif router.guard or router.paths:
        yield (
            ("router", "guard" if router.guard else "paths"),
            f"only a relay can authenticate requests; {ADD_RELAY}",
        )
    elif router.gateways:
        yield ("router", "gateways"), f"only a relay identifies clients; {ADD_RELAY}"
    places = _locate_groups(router)
    problems = [*_check_names(cluster, places), *_check_roles(cluster, router), *_check_program(router)]
    if not problems and len(places) > 1:
        problems += _check_groups(cluster, router, places)
    if not problems and router.hands_off and (misfit := find_handoff_problem(cluster, router)):
        problems.append(misfit)
    yield from problems


def _check_address(address: str, nodes: tuple[str, ...], cluster: Cluster) -> Iterator[KeyProblem]:
    path = ("router", "address")
    owner = next((name for name, node in cluster.nodes.items() if node.address == address), None)
    if not nodes:
        yield path, "a virtual IP needs several routers; set nodes instead of node, or remove it"
    elif len({node.address for node in cluster.nodes.values()}) < 2:
        yield path, "a virtual IP needs several machines, but there is only one; remove it"
    elif owner is not None:
        yield path, f"it is the address of node {owner}; use an unused one of the same subnet"
    elif address.startswith("127."):
        yield path, "a loopback address cannot be a virtual IP; use an unused address in the nodes' subnet"


def _check_relay_kind(router: Router) -> Iterator[KeyProblem]:
    """Yield the keys that need a program behind the relay."""
    no_program = "kind: relay runs no second program that could use it; remove it"
    for key, value in (("args", router.args), ("env", router.env), ("health", router.health)):
        if value:
            yield ("router", key), no_program
    if router.relay is not None and router.relay.router_port is not None:
        yield ("router", "relay", "router_port"), no_program


def _check_relay(cluster: Cluster, router: Router, relay: Relay) -> Iterator[KeyProblem]:
    path = ("router", "relay")
    if router.kind == "command" and relay.router_port is None:
        yield path, "it uses router.port; give the command a different port, and set that in relay: {router_port: N}"
    elif router.may_share_address and router.own_port == router.port:
        yield (*path, "router_port"), "the relay uses this port; use a different one"
    if str(router.args.get("port", router.port)) != str(router.port) and router.kind != "command":
        yield ("router", "args", "port"), "the relay would not find the router; set router.relay.router_port"
    if relay.max_body > relay.max_bytes:
        yield path, "max_body is larger than max_bytes; use a smaller max_body"


def find_relay_namesakes(cluster: Cluster) -> Iterator[KeyProblem]:
    if cluster.router and cluster.router.relay and (RELAY in cluster.groups or RELAY in cluster.nodes):
        yield ("router", "relay"), f"a group or a node has the name {RELAY}; rename it"


def _locate_groups(router: Router) -> dict[KeyPath, str]:
    """Return the names of groups by their place in the file."""
    places: dict[KeyPath, str] = {}
    for key, value in (("prefill", router.prefill), ("decode", router.decode), ("groups", router.groups)):
        if isinstance(value, str):
            places["router", key] = value
        else:
            places |= {("router", key, index): name for index, name in enumerate(value or ())}
    return places


def _check_names(cluster: Cluster, places: dict[KeyPath, str]) -> Iterator[KeyProblem]:
    first_places: dict[str, KeyPath] = {}
    for path, name in places.items():
        first = first_places.setdefault(name, path)
        group = cluster.groups.get(name)
        if group is None:
            yield path, f"there is no group {name}; {suggest_word(name, cluster.groups)}"
        elif group.role == _WRONG_ROLES.get(str(path[1])):
            yield path, f"groups.{name}.role is {group.role}; name the other group, or correct its role"
        elif (first[1], path[1]) == ("prefill", "decode"):
            yield path, "it is the prefill group; name the decode group, or set groups"
        elif first != path:
            yield path, f"{name} is listed twice; remove one"


def _check_roles(cluster: Cluster, router: Router) -> Iterator[KeyProblem]:
    if bool(router.prefill) != bool(router.decode):
        yield ("router",), "prefill and decode belong together; set both, or groups"
    elif router.prefill and (problem := _check_groups_beside_stages(cluster, router)):
        yield ("router", "groups"), problem
    elif not router.prefill and not router.groups and len(cluster.groups) > 1:
        yield ("router",), "the router's groups are ambiguous; set prefill and decode, or groups"


def _check_groups_beside_stages(cluster: Cluster, router: Router) -> str:
    """Return why this kind of router cannot have its `groups` beside prefill and decode, or an empty string."""
    for name in filter(cluster.groups.__contains__, router.groups):
        is_encoder = is_encoder_group(cluster.groups[name])
        if is_encoder and router.kind != "command":
            return f"{name} is an encoder, whose results only kind: command passes on; set that, or remove {name}"
        if not is_encoder and not router.is_relay:
            return f"kind: {router.kind} cannot serve {name} beside prefill and decode; set kind: relay, or remove it"
    return ""


def _check_program(router: Router) -> Iterator[KeyProblem]:
    if router.is_sample_proxy and router.script is None:
        alternative = ", or kind: relay, which needs none" if router.kind == "ascend-proxy" else ""
        yield ("router",), f"{router.kind} needs script; set it to the path of vllm-ascend's proxy{alternative}"
    if not router.is_sample_proxy and router.script is not None:
        yield ("router", "script"), "only the kinds ascend-proxy and layerwise-proxy support it; remove it"
    if router.kind == "ascend-proxy" and not router.prefill and len(router.groups) < 2:
        text = "ascend-proxy needs prefill and decode, or several groups; set them, or kind: relay"
        yield ("router",), text
    if router.kind == "layerwise-proxy" and not router.prefill:
        yield ("router",), "layerwise-proxy needs prefill and decode; set them, or kind: relay"
    if router.kind == "command" and router.argv is None:
        yield ("router",), "kind: command needs argv; set it to the command and its arguments"
    if router.kind != "command" and router.argv is not None:
        yield ("router", "argv"), "only kind: command supports it; remove it"


def _check_groups(cluster: Cluster, router: Router, places: dict[KeyPath, str]) -> Iterator[KeyProblem]:
    for path, name in places.items():
        if path[1] == "groups" and cluster.groups[name].kv_connector.mooncake is not None:
            advice = "move it to prefill or decode" if router.prefill else "set prefill and decode"
            yield path, f"{name} has kv_connector.mooncake and cannot serve alone; {advice}"
    paths = {name: path for path, name in places.items()}
    problems = [problem for pool in list_pools(cluster) for problem in _check_pool(cluster, pool)]
    for pipeline in list_pipelines(cluster):
        roles = [divide_by_model(cluster, names) for names in pipeline]
        if any(len(role) > 1 for role in roles):
            problems += _check_models(router, roles)
    problems += _check_ordinary_names(cluster, router)
    yield from ((paths[name], text) for name, text in problems)


def _check_ordinary_names(cluster: Cluster, router: Router) -> Iterator[tuple[str, str]]:
    """Yield the ordinary groups with a name that prefill and decode serve too."""
    for name in list_ordinary_groups(cluster):
        own = set(list_request_names(cluster, cluster.groups[name])) - {ANY_MODEL}
        for decode in router.decode_groups:
            if shared := own.intersection(list_request_names(cluster, cluster.groups[decode])):
                problem = f"{name} and decode group {decode} both serve {min(shared)}"
                yield name, f"{problem}; give {name} a different served-model-name, or remove it"
                break


def _check_pool(cluster: Cluster, names: tuple[str, ...]) -> Iterator[tuple[str, str]]:
    """Yield the groups that cannot stand in for the others, each with its problem."""
    first = cluster.groups[names[0]]
    keys = collect_api_keys(cluster, first)
    for name in names:
        group = cluster.groups[name]
        differ = f"{name} and {names[0]} differ in"
        if coupled := next((other for other in group.restart_with if other != name and other in names), None):
            yield name, f"{name} cannot serve while {coupled} restarts; remove it from groups.{name}.restart_with"
        if collect_api_keys(cluster, group) != keys:
            yield name, f"{differ} api-key; use the same value in the args of both groups"


def _check_models(router: Router, roles: list[dict[frozenset[str], tuple[str, ...]]]) -> Iterator[tuple[str, str]]:
    """Yield the groups whose requests the router could not distinguish from those for another model."""
    for role in roles:
        owners: dict[str, str] = {}
        for served, (name, *_) in role.items():
            other = next((owners[word] for word in sorted(served) if word in owners), None)
            differ = f"{name} and {other or next(iter(owners.values()), '')} differ in served-model-name"
            respelled = (word[:-1] if word.endswith("/") else f"{word}/" for word in sorted(served))
            similar = next((owners[word] for word in respelled if word in owners), None)
            if other is not None:
                yield name, f"{differ}; use the same value in the args of both groups"
            elif similar is not None and router.is_sample_proxy:
                yield name, describe_slash_difference(name, similar)
            elif owners and router.is_sample_proxy:
                yield name, f"{differ}, and {router.kind} serves one model; use the same value, or kind: relay"
            elif router.kind == "vllm-router" and len(served) > 1:
                yield name, f"{name} has several served names, and vllm-router routes each model by one; keep one"
            elif router.kind in _ROUTING_BY_MODEL and any(served not in other_role for other_role in roles):
                yield name, f"no group of the other role serves {min(served)}; correct served-model-name, or add one"
            owners |= dict.fromkeys(served, name)
