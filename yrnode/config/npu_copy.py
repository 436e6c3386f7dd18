"""Check the variables that define how the datasystem's client copies between host and NPU.

There are two ways to copy, `direct` and `ffts`, for each direction. `ffts` needs buffers: DS_DEVICE_ACL_SIZE on the
NPU and DS_HOST_ACL_SIZE on the host. Settings that cannot work are warnings about the file. Settings without an
effect are found on the host, where the variables of scripts are known.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from yrnode.config.arguments import list_env_layers
from yrnode.config.cluster import Cluster
from yrnode.config.layout import list_group_nodes
from yrnode.config.yaml import KeyProblem

CopyNote = tuple[str, str, str]
"""A variable, what is wrong with it, and what to do."""
REMOTE_H2D = "DS_ENABLE_REMOTE_H2D"
POLICIES = ("direct", "ffts")
DIRECTIONS = ("H2D", "D2H")
HOST_POOL = "DS_HOST_ACL_SIZE"
DEVICE_POOL = "DS_DEVICE_ACL_SIZE"
_DEFAULT_HOST_POOL_BYTES = 2684354560
_DEFAULT_PARALLEL_MIN_BYTES = {"H2D": 134217728, "D2H": 50331648}
"""Size of a request from which on `ffts` copies in parallel."""


@dataclass(frozen=True)
class CopySetting:
    """A number from `minimum` to `maximum`. It has an effect only with this policy, and if this variable is set."""

    minimum: int
    maximum: int | None = None
    required_policy: str = ""
    required_variable: str = ""

    def accepts(self, value: str) -> bool:
        if not (value.isascii() and value.isdecimal()):
            return False
        return self.minimum <= int(value) and (self.maximum is None or int(value) <= self.maximum)


def _list_settings(direction: str) -> dict[str, CopySetting]:
    direct = f"DS_{direction}_PARALLEL"
    ffts = f"DS_{direction}_FFTS_PARALLEL"
    workers = f"{direct}_WORKER_NUM"
    return {
        workers: CopySetting(1, 16, "direct"),
        f"{direct}_AGGREGATE_NUM": CopySetting(1, 4096, "direct", workers),
        f"{direct}_MAX_PENDING_TASK_NUM": CopySetting(1, 64, "direct", workers),
        f"{direct}_MIN_BYTES": CopySetting(0, None, "direct", workers),
        f"{direct}_MAX_INFLIGHT_BATCH_NUM": CopySetting(1, None, "direct", workers),
        f"{ffts}_WORKER_NUM": CopySetting(1, 16, "ffts"),
        f"{ffts}_MIN_BYTES": CopySetting(0, None, "ffts"),
    }


COPY_SETTINGS = {direction: _list_settings(direction) for direction in DIRECTIONS}
_POLICY_NAMES = tuple(f"DS_{direction}_MEMCPY_POLICY" for direction in DIRECTIONS)
DIRECT_COPIES = dict.fromkeys(_POLICY_NAMES, "direct")
"""What the datasystem's own guide and the Ascend lab use. The client's default is `ffts`."""
_NUMBERS = {
    **COPY_SETTINGS["H2D"],
    **COPY_SETTINGS["D2H"],
    **{HOST_POOL: CopySetting(0), DEVICE_POOL: CopySetting(0), REMOTE_H2D: CopySetting(0, 1)},
}
_VARIABLES = dict.fromkeys((*_POLICY_NAMES, *_NUMBERS)).keys()


def find_copy_problems(cluster: Cluster) -> Iterator[KeyProblem]:
    """Find contradictions between the variables of a group on a node."""
    found: dict[KeyProblem, None] = {}
    for name, group in cluster.groups.items():
        for node in (node for node in list_group_nodes(group) if node in cluster.nodes):
            layers = list_env_layers(cluster, name, node)
            merged = {variable: (path, env[variable]) for path, env in layers for variable in env.keys() & _VARIABLES}
            # A value that names another variable is known only on the host, and is left out like an invalid one.
            env = _select_valid({v: value for v, (_, value) in merged.items() if v not in group.unset})
            for variable, text in _find_contradictions(cluster, env):
                found[(*merged[variable][0], variable), text] = None
    yield from found


def describe_invalid_value(name: str, value: str) -> str:
    """Return why a variable cannot have this value, or an empty string."""
    if name in _POLICY_NAMES and value not in POLICIES:
        return f'"{value}" is not a copy mode; use {" or ".join(POLICIES)}'
    setting = _NUMBERS.get(name)
    if setting is None or setting.accepts(value):
        return ""
    limits = (
        f"of {setting.minimum} or more" if setting.maximum is None else f"from {setting.minimum} to {setting.maximum}"
    )
    return f'"{value}" is out of range; use an integer {limits}'


def _select_valid(env: Mapping[str, str]) -> dict[str, str]:
    return {n: v for n, v in env.items() if n in _POLICY_NAMES or (n in _NUMBERS and _NUMBERS[n].accepts(v))}


def _find_contradictions(cluster: Cluster, env: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Find variables that cannot work together. Each result is a variable, and what to change."""
    ffts = _list_ffts_directions(env)
    huge_pages = cluster.datasystem.huge_pages
    if ffts and int(env.get(DEVICE_POOL, "1")) == 0:
        yield DEVICE_POOL, "ffts stages twice its largest object there; use a size in bytes"
    if "D2H" in ffts and _lacks_host_pool(env, huge_pages):
        exception = "only ffts both ways needs none" if huge_pages else "huge_pages with ffts both ways needs none"
        yield HOST_POOL, f"ffts stages what it copies there; use a size in bytes ({exception})"
    # With env_from, a script may set the other values.
    elif "D2H" in ffts and not (huge_pages or cluster.env_from) and (note := _check_host_pool("D2H", env)):
        yield note[0], f"{note[1]}; {note[2]}"
    if env.get(REMOTE_H2D) == "1" and not cluster.datasystem.remote_h2d:
        text = (
            "the workers have no device for it; set datasystem.remote_h2d, from which this is derived, or remove it"
        )
        yield REMOTE_H2D, text


def describe_unused_settings(given: Mapping[str, str], huge_pages: bool) -> list[CopyNote]:
    """List the variables of a rank that have no effect, or another one than expected.

    `huge_pages`: the worker uses them. Copying works anyway: H2D copies directly if `ffts` has no buffer.
    """
    env = _select_valid(given)
    notes = [note for direction in DIRECTIONS for note in _find_unused_settings(direction, env)]
    if "H2D" in _list_ffts_directions(env):
        if _lacks_host_pool(env, huge_pages):
            notes.append((HOST_POOL, "ffts has no memory to stage in, so H2D copies directly", "use a size in bytes"))
        elif not huge_pages and (note := _check_host_pool("H2D", env)):
            notes.append((note[0], f"H2D then copies directly: {note[1]}", note[2]))
    return notes


def _find_unused_settings(direction: str, env: Mapping[str, str]) -> Iterator[CopyNote]:
    policy = f"DS_{direction}_MEMCPY_POLICY"
    workers = {"direct": f"DS_{direction}_PARALLEL_WORKER_NUM", "ffts": f"DS_{direction}_FFTS_PARALLEL_WORKER_NUM"}
    for name, setting in COPY_SETTINGS[direction].items():
        required_policy = setting.required_policy
        required = setting.required_variable
        # The guides disable parallel copying by setting the number of workers to 1. The other variables may stay.
        if name not in env or env.get(workers[required_policy]) == "1":
            continue
        if env.get(policy, required_policy) != required_policy:
            yield (
                name,
                f"it has no effect while {policy} is {env[policy]}",
                f"remove it, or use {required_policy} there",
            )
        elif required and required not in env:
            yield name, f"it has no effect without {required}", "use a number above 1 for that, or remove this"


def _list_ffts_directions(env: Mapping[str, str]) -> list[str]:
    return [direction for direction in DIRECTIONS if env.get(f"DS_{direction}_MEMCPY_POLICY") == "ffts"]


def _lacks_host_pool(env: Mapping[str, str], huge_pages: bool) -> bool:
    """Return whether `ffts` has no buffer on the host but needs one. With huge pages and both directions it does
    not."""
    return int(env.get(HOST_POOL, "1")) == 0 and not (huge_pages and len(_list_ffts_directions(env)) == 2)


def _check_host_pool(direction: str, env: Mapping[str, str]) -> CopyNote | None:
    """Check that the buffer on the host can hold the smallest request that is copied in parallel."""
    prefix = f"DS_{direction}_FFTS_PARALLEL"
    min_bytes = f"{prefix}_MIN_BYTES"
    workers = f"{prefix}_WORKER_NUM"
    request = int(env.get(min_bytes, _DEFAULT_PARALLEL_MIN_BYTES[direction]))
    pool = int(env.get(HOST_POOL, _DEFAULT_HOST_POOL_BYTES))
    if pool >= request or env.get(workers) == "1":
        return None
    problem = (
        f"a request that goes parallel copies at least {request} bytes ({min_bytes}), and {HOST_POOL} has {pool}"
    )
    advice = f"use a larger pool or a smaller bound, or {workers}: 1"
    return HOST_POOL if HOST_POOL in env else min_bytes, problem, advice
