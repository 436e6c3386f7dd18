"""`yrnode --help` and `yrnode help NAME`: the commands by task, the keys of the cluster file, and the runbook."""

from __future__ import annotations

import json
import re
import textwrap
from collections.abc import Iterator, Mapping
from typing import Any

from yrnode.api import runbook

TASKS = {
    "Set up": {
        "demo": "--relay",
        "init": "--hosts 'npu[1-8]' --model /models/GLM-5.2-w4a8 --address 10.0.0.100 --image vllm-ascend",
        "import": "10.0.0.1/start.sh 10.0.0.2/start.sh",
        "deploy": "cluster.yaml",
        "check": "--all --config cluster.yaml",
        "certs": "--install",
        "files": "./yrnode-files",
        "run": "--config cluster.yaml",
    },
    "Monitor and troubleshoot": {
        "status": "--watch",
        "incidents": "serve/5",
        "logs": "rank/serve/0 -f",
        "requests": "--since 10m",
        "events": "serve --since 10m",
        "availability": "--since 7d",
        "cache": "--all",
        "starts": "-o json",
        "collect": "--all",
    },
    "Change the configuration": {
        "apply": "cluster.yaml --dry-run",
        "rollout": "serve --drain 5m",
        "config": "diff 4 5",
        "keys": "add team-a",
        "render": "--all",
    },
    "Maintain": {
        "drain": "npu2 --timeout 10m",
        "stop": "serve --drain 5m",
        "start": "npu2",
        "restart": "serve",
        "pause": "serve --reason debugging",
        "resume": "serve",
        "clean": "--dry-run",
        "etcdctl": "endpoint status",
        "backup": "/mnt/backups",
    },
    "Recover from a machine failure": {
        "replace": "npu3 npu9",
        "fence": "npu3 --confirm-off",
        "recover-etcd": "--confirm-off",
        "restore": "backup.tar.gz",
    },
    "Test a running cluster": {
        "verify": "--all",
        "drill": "kill rank/serve/0",
        "notify": "--test",
        "kv-check": "--count 100",
        "probe": "ready",
    },
}
"""The commands under each heading of the help, each with the arguments of an example."""
EXAMPLES = {name: f"yrnode {name} {words}" for commands in TASKS.values() for name, words in commands.items()}
_INTRODUCTION = """\
usage: yrnode COMMAND [options]

yrnode supervises etcd, the openYuanrong datasystem, vLLM ranks and a router on each node.
Begin with demo, or with init and deploy. If something is wrong, run status."""
_END = """\
yrnode help NAME explains a command, a key of the cluster file, a problem, or a section of the runbook.
Exit codes: 0 success, 1 failure, 2 wrong usage."""


def format_overview(descriptions: Mapping[str, str]) -> str:
    width = max(map(len, descriptions))
    tasks = (
        "\n".join([f"{title}:", *(f"  {n:<{width}}  {descriptions[n]}" for n in names)])
        for title, names in TASKS.items()
    )
    return "\n\n".join([_INTRODUCTION, *tasks, _END])


def explain_name(name: str) -> Iterator[str]:
    """Yield a text for each key that ends with this name, and for the section of the runbook that it stands for."""
    keys = list_keys()
    for path, schema in keys.items():
        patterns = (re.escape(path).replace("NAME", "[^.]+"), re.escape(path.replace(".NAME", "")))
        if path.endswith(f".{name}") or re.fullmatch("|".join(patterns), name):
            below = [key.rpartition(".")[2] for key in keys if key.rpartition(".")[0] in (path, f"{path}.NAME")]
            yield _format_key(path, schema, below)
    heading = list_problem_sections().get(name, name)
    if section := runbook.read_runbook("en") if name == "runbook" else runbook.find_section(heading):
        yield re.sub(r"\[([^\]]+)\]\(#([^)]+)\)", r"\1 (yrnode help \2)", section).replace("**", "").strip()


def list_problem_sections() -> dict[str, str]:
    """Return the runbook's heading for each kind of problem or incident, such as `overload`."""
    from yrnode.explain.incidents.advice import ADVICE

    return {reason.value: advice.runbook.heading for reason, advice in ADVICE.items()}


def list_keys() -> dict[str, dict[str, Any]]:
    """Return the JSON schema of each key of the cluster file, by a path such as `groups.NAME.port`."""
    from yrnode.config.cluster import Cluster

    whole = Cluster.model_json_schema()

    def walk(path: str, schema: dict[str, Any]) -> Iterator[tuple[str, dict[str, Any]]]:
        schema = whole["$defs"].get(schema.get("$ref", "").rpartition("/")[2], schema)
        for key, value in schema.get("properties", {}).items():
            yield path + key, value
            yield from walk(f"{path}{key}.", value)
        for choice in schema.get("anyOf", ()):
            yield from walk(path, choice)
        for item in (*schema.get("patternProperties", {}).values(), schema.get("additionalProperties")):
            yield from walk(f"{path}NAME.", item) if isinstance(item, dict) else ()

    return dict(walk("", whole))


def _format_key(path: str, schema: Mapping[str, Any], below: list[str]) -> str:
    lines = [" ".join(schema["description"].split())]
    if "enum" in schema:
        lines.append(f"Values: {', '.join(schema['enum'])}")
    if below:
        lines.append(f"Keys: {', '.join(below)}")
    elif (default := schema.get("default")) not in (None, [], {}):
        lines.append(f"Default: {default if isinstance(default, str) else json.dumps(default)}")
    body = "\n".join(textwrap.fill(line, 100) for line in lines)
    return f"{path} in the cluster file:\n{textwrap.indent(body, '  ')}"
