"""Format a request with which the operator can try a deployed cluster."""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from yrnode.config.cluster import Cluster
from yrnode.config.group import Group
from yrnode.config.served_models import collect_served_names
from yrnode.deploy.hosts.files import list_key_scripts
from yrnode.programs.vllm.spec.api_key import API_KEY_VARIABLE, list_rank_keys

if TYPE_CHECKING:
    from yrnode.interface.traffic import EndpointJson

_OF_SCRIPT = "\0"
"""Stands for the key of a script, which does not run on this machine. No real key has this character."""


def format_first_request(
    cluster: Cluster, endpoints: Sequence[EndpointJson], *, has_key: bool, key_file: str = ""
) -> Iterator[str]:
    """Yield a title and a command for bash. The key is neither printed nor on curl's command line.

    `cluster`: with the paths of this machine. `has_key`: whether a rank on the hosts gets one.
    `key_file`: where the hosts have the generated key, if that is used.
    """
    usable = [endpoint for endpoint in endpoints if endpoint["models"] and endpoint["url"].startswith("http")]
    if not usable:
        return
    url, model = usable[0]["url"], usable[0]["models"][0]
    groups = list(cluster.groups.values())
    group = next((each for each in groups if model in collect_served_names(each)), groups[0])
    command = shlex.join(["curl", *_build_arguments(url, model, group)])
    keys = list_rank_keys(cluster, group, {API_KEY_VARIABLE: _OF_SCRIPT})
    scripts = [script for script in list_key_scripts(cluster) if script.is_file()]
    header = f'echo "Authorization: Bearer ${API_KEY_VARIABLE}"'
    if scripts and keys == (_OF_SCRIPT,):
        yield from ("try it:", f"  {command} -H @<(. {shlex.quote(str(scripts[-1]))} && {header})")
    elif key_file:
        yield f"try it, with the generated API key in {API_KEY_VARIABLE}; root reads it in {key_file} on any host:"
        yield f"  {command} -H @<({header})"
    elif has_key or set(keys) - {_OF_SCRIPT}:
        yield from (f"try it, with the API key in {API_KEY_VARIABLE}:", f"  {command} -H @<({header})")
    else:
        yield from ("try it:", f"  {command}")


def _build_arguments(url: str, model: str, group: Group) -> list[str]:
    if group.args.get("runner") == "pooling" or "convert" in group.args:
        return [f"{url}/models"]
    body = json.dumps({"model": model, "prompt": "Hello", "max_tokens": 16}, ensure_ascii=False)
    return [f"{url}/completions", "-H", "Content-Type: application/json", "-d", body]
