"""Compare the calls in the source of vllm-ascend's yuanrong backend with the code on both sides of it.

The source is read instead of run, because creating the backend needs a worker, a process group and an NPU. What
cannot be read from it with certainty is not reported.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

BACKEND_CLASS = "YuanrongBackend"
CLIENT_CLASS = "HeteroClient"
BACKEND_ATTRIBUTE = "self.m_store"
"""Where the caller keeps the backend."""


@dataclass(frozen=True)
class MissingFeature:
    """A feature that the backend uses and the SDK lacks.

    `name`: a method of the SDK's client, or a keyword of one. `user`: the backend's method that needs it.
    """

    name: str
    user: str


@dataclass(frozen=True)
class ClientCall:
    """How a client of the SDK is created. `positional`: the number of arguments without a keyword."""

    class_name: str
    positional: int
    keywords: tuple[str, ...]


def list_client_calls(backend_source: str) -> list[ClientCall]:
    """List the calls with which the backend creates its client, unless a `*` hides the number of arguments."""
    return [
        ClientCall(CLIENT_CLASS, len(call.args), tuple(_list_keywords(call, method)))
        for method in _list_backend_methods(backend_source)
        for call in ast.walk(method)
        if isinstance(call, ast.Call) and ast.unparse(call.func).rpartition(".")[2] == CLIENT_CLASS
        if not any(isinstance(argument, ast.Starred) for argument in call.args)
    ]


def list_rejected_keywords(caller_source: str, backend_source: str) -> list[str]:
    """Return the keywords that the caller always passes to the backend's constructor, and that this does not take."""
    constructor = next((m for m in _list_backend_methods(backend_source) if m.name == "__init__"), None)
    if constructor is None or constructor.args.kwarg is not None:
        return []
    taken = {argument.arg for argument in (*constructor.args.args, *constructor.args.kwonlyargs)}
    functions = (node for node in ast.walk(ast.parse(caller_source)) if isinstance(node, ast.FunctionDef))
    calls = [
        set(_list_keywords(call, function))
        for function in functions
        for target, call in _list_assigned_calls(function)
        if target == BACKEND_ATTRIBUTE
    ]
    return sorted(set.intersection(*calls) - taken) if calls else []


def list_missing_features(backend_source: str, client: Mapping[str, Sequence[str] | None]) -> list[MissingFeature]:
    """List the methods of the client that the backend calls and the SDK lacks, and their missing keywords.

    `client`: by method of the SDK's client, the names of its parameters, or None if it may take any.
    """
    methods = _list_backend_methods(backend_source)
    assigned = (pair for method in methods for pair in _list_assigned_calls(method))
    clients = {target for target, call in assigned if ast.unparse(call.func) == CLIENT_CLASS}
    missing = []
    for method in methods:
        for call in (node for node in ast.walk(method) if isinstance(node, ast.Call)):
            owner, _, name = ast.unparse(call.func).rpartition(".")
            if owner not in clients:
                continue
            if name not in client:
                missing.append(MissingFeature(name, method.name))
            elif (parameters := client[name]) is not None:
                keywords = _list_keywords(call, method)
                missing += [MissingFeature(keyword, method.name) for keyword in keywords if keyword not in parameters]
    return list(dict.fromkeys(missing))


def _list_backend_methods(source: str) -> list[ast.FunctionDef]:
    classes = (node for node in ast.parse(source).body if isinstance(node, ast.ClassDef))
    members = (member for node in classes if node.name == BACKEND_CLASS for member in node.body)
    return [member for member in members if isinstance(member, ast.FunctionDef)]


def _list_assigned_calls(function: ast.FunctionDef) -> Iterator[tuple[str, ast.Call]]:
    for node in ast.walk(function):
        match node:
            case ast.Assign(targets=[target], value=ast.Call() as call):
                yield ast.unparse(target), call
            case ast.AnnAssign(target=target, value=ast.Call() as call):
                yield ast.unparse(target), call


def _list_keywords(call: ast.Call, function: ast.FunctionDef) -> Iterator[str]:
    """Yield the call's keywords: those that are written out, and those that the function always puts into a `**`
    argument.
    """
    yield from (keyword.arg for keyword in call.keywords if keyword.arg)
    unpacked = {ast.unparse(keyword.value) for keyword in call.keywords if keyword.arg is None}
    for statement in function.body:
        match statement:
            case ast.Assign(targets=[ast.Subscript(value=ast.Name(id=name), slice=ast.Constant(value=str(key)))]):
                yield from [key] if name in unpacked else []
            case ast.Assign(targets=[ast.Name(id=name)], value=ast.Dict(keys=keys)) if name in unpacked:
                yield from (str(key.value) for key in keys if isinstance(key, ast.Constant))
