"""Write a cluster file as YAML that reads back as the same values, for example

nodes: {n0: {address: 10.0.0.1}}
env:
  HCCL_BUFFSIZE: 200
"""

import io
import re
import unicodedata
from collections.abc import Mapping
from typing import Any

from ruamel.yaml import YAML
from ruamel.yaml.comments import CommentedMap, CommentedSeq
from ruamel.yaml.scalarstring import DoubleQuotedScalarString

from yrnode.config.yaml import KeyPath, is_plain_text

MAX_INLINE_CHARS = 100
_MIN_SHARED_VALUES = 4
_MAX_BASES = 8
NUMBER = re.compile(r"-?(0|[1-9][0-9]{0,17})(\.[0-9]{1,17})?")
_NOT_ASCII = re.compile(r"[^\x00-\x7f]")
_PLAIN_TEXT = re.compile(r"(--)?[A-Za-z0-9_/][A-Za-z0-9_./@%+=:-]*(?<!:)")
_YAML_1_1_BOOLEAN = re.compile(r"y|n|yes|no|on|off", re.IGNORECASE)
_OWN_FLAG_DEPTH = len(("groups", "name", "nodes", "node", "args", "flag"))
_TEXT_SECTIONS = ("env", "args")
"""The sections whose values become text, so that numbers need no quotes."""


def write_yaml(data: Mapping[str, Any], comments: Mapping[KeyPath, str]) -> str:
    """Return `data` as YAML text. `comments` has the comments for the ends of lines, by key path."""
    yaml = YAML(typ="rt")
    yaml.width = 1 << 20
    yaml.indent(mapping=2, sequence=4, offset=2)
    yaml.representer.add_representer(_UnquotedText, _represent_unquoted)
    out = io.StringIO()
    styled = _apply_style(data, (), comments, False)
    for key in _TEXT_SECTIONS:
        _share_tables(styled.get("groups", {}), key)
    yaml.dump(styled, out)
    # Such characters occur only in double quotes.
    return _NOT_ASCII.sub(lambda found: _escape_look_alike(found[0]), out.getvalue())


def _escape_look_alike(char: str) -> str:
    """Escape a no-break space, a full-width colon and the like, which yrnode would replace or reject."""
    if char.isalpha() and unicodedata.is_normalized("NFKC", char):
        return char
    return f"\\u{ord(char):04X}" if ord(char) <= 0xFFFF else f"\\U{ord(char):08X}"


def _share_tables(groups: Mapping[str, Any], key: str) -> None:
    """Give a group whose table is mostly that of an earlier one `<<: *anchor` and only its differences."""
    bases: list[tuple[str, CommentedMap]] = []
    for name, group in groups.items():
        table = group.get(key, {})
        for base_name, base in bases[-_MAX_BASES:]:
            own = {k: value for k, value in table.items() if k not in base or repr(base[k]) != repr(value)}
            if base.keys() <= table.keys() and len(table) - len(own) >= _MIN_SHARED_VALUES:
                base.yaml_set_anchor(f"{base_name}-{key}")
                group[key] = CommentedMap({_UnquotedText("<<"): base, **own}) if own else base
                break
        else:
            bases += [(name, table)] if table else []


class _UnquotedText(str):
    """Text that looks like a number or a boolean, which yrnode reads as it is written, or YAML's merge key."""


def _represent_unquoted(representer: Any, value: _UnquotedText) -> Any:
    kind = {"true": "bool", "false": "bool", "<<": "merge"}.get(value, "float" if "." in value else "int")
    return representer.represent_scalar(f"tag:yaml.org,2002:{kind}", str(value))


def _apply_style(value: Any, path: KeyPath, comments: Mapping[KeyPath, str], inline: bool) -> Any:
    """Convert to ruamel's types, with lists and short mappings on one line."""
    if isinstance(value, Mapping):
        inline = inline or _is_short(value, path, comments)
        mapping = CommentedMap()
        for key, item in value.items():
            name = key if isinstance(key, int) or _needs_no_quotes(key) else DoubleQuotedScalarString(key)
            mapping[name] = _apply_style(item, (*path, key), comments, inline)
            if comment := comments.get((*path, key)):
                mapping.yaml_add_eol_comment(comment, key)
        if inline:
            mapping.fa.set_flow_style()
        return mapping
    if isinstance(value, list | tuple):
        items = CommentedSeq(_apply_style(item, (*path, at), comments, True) for at, item in enumerate(value))
        # Each command has its own line.
        if path != ("env_from",) or all(isinstance(item, str) for item in value):
            items.fa.set_flow_style()
        return items
    if not isinstance(value, str):
        return value
    if len(path) > 1 and path[-2] in _TEXT_SECTIONS and "extra" not in path:
        # In the args of groups and of the router, true is a flag without a value.
        is_switch = path[-2] == "args" and path[0] in ("groups", "router")
        if NUMBER.fullmatch(value) or (value in ("true", "false") and not is_switch):
            return _UnquotedText(value)
    if len(path) > 1 and path[0] == "services" and path[-2] == "argv" and NUMBER.fullmatch(value):
        return _UnquotedText(value)
    return value if _needs_no_quotes(value) else DoubleQuotedScalarString(value)


def _is_short(value: Mapping[str, Any], path: KeyPath, comments: Mapping[KeyPath, str]) -> bool:
    """Return whether a mapping goes on one line. Keys with comments need their own lines."""
    # The JSON of a single node or rank is repeated for the others, with small differences.
    if len(path) == _OWN_FLAG_DEPTH and path[0] == "groups" and path[-2] == "args":
        return True
    if (
        not path
        or path in (("nodes",), ("services",))
        or path[-1] == "per_rank"
        or path[-1] in _TEXT_SECTIONS
        or len(str(dict(value))) >= MAX_INLINE_CHARS
    ):
        return False
    if any(known[: len(path)] == path and len(known) > len(path) for known in comments):
        return False
    return all(not isinstance(v, Mapping) or _is_short(v, (*path, key), comments) for key, v in value.items())


def _needs_no_quotes(text: str) -> bool:
    return bool(_PLAIN_TEXT.fullmatch(text)) and is_plain_text(text) and not _YAML_1_1_BOOLEAN.fullmatch(text)
