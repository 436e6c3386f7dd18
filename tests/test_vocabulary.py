"""The project uses one vocabulary, which docs/glossary.md explains.

Replaced terms may not come back in names, messages, comments and docstrings, and a class name means one thing.
"""

from __future__ import annotations

import ast
import io
import re
import tokenize
from collections import defaultdict
from pathlib import Path

import yrnode

ROOT = Path(yrnode.__file__).parent
FILES = sorted(p for p in ROOT.rglob("*.py") if "cluster_files" not in p.parts)

NAMES = {
    "ask": "request, query",
    "asked": "requested",
    "bump": "restart",
    "board": "cluster state",
    "cover": "redact",
    "evidence": "detail",
    "hear": "read, accept",
    "heard": "read, accepted",
    "heed": "accept",
    "intent": "operator request",
    "intents": "operator requests",
    "judge": "evaluate",
    "judged": "evaluated",
    "plane": "tier",
    "residue": "leftovers",
    "said": "reported, published",
    "say": "report, publish",
    "standin": "fake vLLM",
    "tally": "history",
    "tell": "report, publish",
    "told": "reported, published",
    "wish": "request, desired state",
    "wishes": "requests",
    "witness": "corroboration",
    "world": "node state",
}
"""Parts of names that are not used, with the term to use instead."""

PHRASES = {
    r"told|tells?": "reports, says",
    r"heard|heeds?": "read, accepted",
    r"nobody|somebody|anybody": "no process, an operator, another node",
    r"bumps?": "restart of the group",
    r"life \d|lives anew|(?:new|present|earlier) life": "generation",
    r"row of faults": "failure count",
    r"residue": "leftovers",
    r"stand-in": "fake vLLM",
    r"witness(?:es)?": "a second check, corroboration",
    r"takes? over|taken over": "adopts",
    r"verdicts?": "result, status",
}
"""The same for text: messages, comments and docstrings."""


def split_name(name: str) -> set[str]:
    name = name.replace("world_writable", "")  # the term of file permissions
    return {part.lower() for part in re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", name)}


def list_names(tree: ast.AST) -> list[tuple[int, str]]:
    """Every name that a module defines: classes, functions, arguments, variables and fields."""
    found = []
    for node in ast.walk(tree):
        if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            found.append((node.lineno, node.name))
        elif isinstance(node, ast.arg):
            found.append((node.lineno, node.arg))
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            found.append((node.lineno, node.id))
        elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
            found.append((node.lineno, node.attr))
    return found


def list_texts(source: str) -> list[tuple[int, str]]:
    """Every string and comment of a module."""
    kinds = {tokenize.STRING, tokenize.COMMENT, getattr(tokenize, "FSTRING_MIDDLE", tokenize.STRING)}
    tokens = tokenize.generate_tokens(io.StringIO(source).readline)
    return [(token.start[0], token.string) for token in tokens if token.type in kinds]


def list_replaced_terms(file: Path) -> list[str]:
    source = file.read_text("utf-8")
    found = [
        f"{line}: {name}: use {NAMES[part]}"
        for line, name in list_names(ast.parse(source))
        for part in sorted(split_name(name) & NAMES.keys())
    ]
    for line, text in list_texts(source):
        for phrase, term in PHRASES.items():
            found += [f"{line}: {m[0]!r}: use {term}" for m in re.finditer(rf"\b(?:{phrase})\b", text, re.IGNORECASE)]
    return found


def test_no_replaced_term_is_used() -> None:
    files = [file for file in FILES if file.parent not in (ROOT / "deprecated", ROOT / "migration")]
    found = [f"{file}:{line}" for file in files for line in list_replaced_terms(file)]
    assert not found, "\n".join(found)


def test_a_class_name_is_used_once() -> None:
    places = defaultdict(list)
    for file in FILES:
        for node in ast.walk(ast.parse(file.read_text("utf-8"))):
            if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
                places[node.name].append(str(file.relative_to(ROOT)))
    assert {name: where for name, where in places.items() if len(where) > 1} == {}
