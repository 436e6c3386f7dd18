"""Types of the values in the cluster file."""

import ast
import inspect
import ipaddress
import itertools
import json
import os
import re
from collections.abc import Callable
from enum import Enum, auto
from pathlib import Path
from typing import Annotated, Any, TypeVar

from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    GetJsonSchemaHandler,
    PlainSerializer,
    ValidationInfo,
    WithJsonSchema,
)
from pydantic.functional_validators import AfterValidator, BeforeValidator, field_validator
from pydantic_core import CoreSchema, PydanticCustomError

from yrnode.config.vllm_arguments import normalize_name
from yrnode.model import units
from yrnode.model.revision import FIRST_READING

T = TypeVar("T")

NAME_PATTERN = r"^[A-Za-z0-9][A-Za-z0-9._-]*$"
USER_PATTERN = r"^[A-Za-z_][A-Za-z0-9_.-]*\$?$"
_VARIABLE = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_FLAG = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]*")
_NOT_RESERVED = re.compile(r"(?!YRNODE_|ETCD_|ETCDCTL_)")
"""yrnode identifies its processes by YRNODE_ variables. etcd does not start if a variable and a flag set the same."""


class ValueKind(Enum):
    """Marks the types whose spellings are examined before the validation (`value_kinds.py`).

    A text without a mark is TEXT. SECRET: its key has a twin that ends in `_file`. EXPANDED_COMMAND: `${NAME}` is
    replaced in it.
    """

    ARGS = auto()
    BOOLEAN = auto()
    COMMAND = auto()
    DURATION = auto()
    ENV = auto()
    EXPANDED_COMMAND = auto()
    FLAGS = auto()
    INTEGER = auto()
    JSON = auto()
    MODEL = auto()
    SECRET = auto()
    SIZE = auto()
    TEXT = auto()


class Model(BaseModel):
    """A mapping of the cluster file. Unknown keys are rejected, and types are not converted."""

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True)

    @classmethod
    def __get_pydantic_json_schema__(cls, core_schema: CoreSchema, handler: GetJsonSchemaHandler) -> dict[str, Any]:
        """Describe each key by its docstring. pydantic's option for that would read the source at every start."""
        schema = handler(core_schema)
        keys = handler.resolve_ref_schema(schema)["properties"]
        for statements in itertools.pairwise(ast.iter_child_nodes(ast.parse(inspect.getsource(cls)).body[0])):
            match statements:
                case ast.AnnAssign(ast.Name(key)), ast.Expr(ast.Constant(str(text))):
                    keys[key]["description"] = inspect.cleandoc(text)
        return schema

    @field_validator("*", mode="before")
    @classmethod
    def _reject_empty_key(cls, value: Any, info: ValidationInfo) -> Any:
        """Reject an optional key that the file has without a value. pydantic would accept it."""
        if value is None and info.context and cls.model_fields[str(info.field_name)].default is None:
            raise PydanticCustomError("empty_key", "it has no value")
        return value


def require(is_valid: Callable[[Any], object], problem: str) -> AfterValidator:
    """Create a validator that rejects other values. `problem` may contain the value as `{}`."""

    def check(value: T) -> T:
        if not is_valid(value):
            raise ValueError(problem.format(value))
        return value

    return AfterValidator(check)


def is_first_reading(context: Any) -> bool:
    """Whether the text has the first reading (`readings.py`). `context`: of the validation."""
    return bool(context) and context.get("reading") == FIRST_READING


def to_text(value: object) -> str:
    """Convert a scalar to text. Numbers keep the text of the file. Raises ValueError for other values."""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, str | int | float):
        return str(getattr(value, "text", value))
    if value is None:
        raise PydanticCustomError("no_value", 'it has no value; use a string, or "" for an empty one')
    raise ValueError("must be a single value: a string, a number, true or false")


def to_json(value: object) -> str:
    """Convert a value to JSON on one line, for vLLM's flags."""
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"))


def resolve_path(path: str, info: ValidationInfo) -> str:
    """Make a path absolute. Relative paths begin at the directory of the cluster file."""
    if path.startswith("~"):
        raise ValueError(f'"{path}" begins with ~, which differs per user; use an absolute path')
    base = (info.context or {}).get("base")
    return os.path.normpath(os.path.join(base, path)) if base else path


def _parse_path(value: object, info: ValidationInfo) -> Path:
    if isinstance(value, Path):
        return value
    if not isinstance(value, str) or not value or "\0" in value:
        raise ValueError("must be a path, such as /var/lib/yrnode")
    return Path(resolve_path(value, info))


def _parse_env_source(value: object, info: ValidationInfo) -> object:
    if not isinstance(value, dict) or not value:
        return _parse_path(value, info)
    for name, command in value.items():
        if not (_VARIABLE.fullmatch(str(name)) and _NOT_RESERVED.match(str(name))):
            raise ValueError(f'"{name}" cannot be set; use a path, or NAME: COMMAND with a variable of your own')
        if not isinstance(command, str) or not command.strip() or "\0" in command:
            raise ValueError(f'{name} needs a command that prints its value, such as "uname -m"')
    return {str(name): str(command) for name, command in value.items()}


def _parse_argv(value: object, info: ValidationInfo) -> object:
    words = [value] if isinstance(value, str) else value
    if not isinstance(words, list | tuple) or not words or words[0] == "":
        raise ValueError("invalid command: must be a name, a path, or a list such as [python, -m, x]")
    # YAML reads the port in `[redis-server, --port, 6379]` as a number.
    if odd := next((at for at, word in enumerate(words, 1) if not isinstance(word, str | int | float)), 0):
        raise ValueError(f"invalid command: item {odd} must be a string; put it in quotes")
    program, *rest = map(to_text, words)
    return (resolve_path(program, info) if "/" in program else program, *rest)


def _check_model(value: str, info: ValidationInfo) -> str:
    if not value or value.startswith("-"):
        raise ValueError("must be a model directory or a model name")
    if not value.startswith(("/", "./", "../", "~")):
        return value
    path = resolve_path(value, info)
    # The path is also the model's name in requests.
    keeps_slash = value.endswith("/") and not path.endswith("/") and not is_first_reading(info.context)
    return f"{path}/" if keeps_slash else path


def _check_address(value: str) -> str:
    try:
        address = ipaddress.IPv4Address(value)
    except ValueError:
        raise ValueError(f'"{value}" is not an IPv4 address; use one such as 10.0.0.1') from None
    if address.is_unspecified or address.is_multicast or value == "255.255.255.255":
        raise ValueError(f"{value} is not a host address; use the address that the other nodes reach")
    return value


def _check_subnet(value: str) -> str:
    try:
        interface = ipaddress.ip_interface(value)
    except ValueError:
        raise ValueError(f'"{value}" is not an address or subnet; use one such as 10.0.0.5 or 10.0.0.0/24') from None
    if int(interface.ip) != int(interface.network.network_address):
        raise ValueError(f"{value} is ambiguous; use the host {interface.ip}, or the subnet {interface.network}")
    return value


def _check_spellings(value: object) -> object:
    if isinstance(value, dict):
        seen: set[str] = set()
        for name in value:
            spelling = name.replace("_", "-")
            if spelling in seen:
                raise ValueError(f"{name} is given twice, with - and with _; keep one")
            seen.add(spelling)
    return value


def _parse_arg(value: object) -> object:
    if isinstance(value, bool | dict):
        return value
    if isinstance(value, list | tuple):
        return tuple(to_json(item) if isinstance(item, dict | list) else to_text(item) for item in value)
    if value is None:
        raise PydanticCustomError("no_value", "it has no value; use true for a flag without one")
    return to_text(value)


Seq = Annotated[tuple[T, ...], BeforeValidator(lambda v: tuple(v) if isinstance(v, list) else v), Field(strict=False)]
Name = Annotated[str, Field(pattern=NAME_PATTERN, max_length=63)]
User = Annotated[str, Field(pattern=USER_PATTERN, max_length=32)]
Port = Annotated[int, Field(ge=1, le=65535)]
Devices = Annotated[
    Seq[Annotated[int, Field(ge=0)]],
    require(lambda devices: len(set(devices)) == len(devices), "a device is listed twice; list each once"),
]
Duration = Annotated[
    float,
    BeforeValidator(lambda value: value if type(value) is float else units.parse_duration(value)),
    PlainSerializer(units.format_duration, when_used="json"),
    WithJsonSchema({"type": "string", "pattern": units.DURATION_PATTERN, "examples": ["30s"]}),
    ValueKind.DURATION,
]
PositiveDuration = Annotated[Duration, require(bool, "it is 0; use a longer duration")]
Size = Annotated[
    int,
    BeforeValidator(lambda value: value if type(value) is int else units.parse_size(value)),
    PlainSerializer(units.format_size, when_used="json"),
    WithJsonSchema({"type": "string", "pattern": units.SIZE_PATTERN, "examples": ["512000MB"]}),
    ValueKind.SIZE,
]
FilePath = Annotated[Path, BeforeValidator(_parse_path), WithJsonSchema({"type": "string", "format": "path"})]
Argv = Annotated[
    tuple[str, ...],
    BeforeValidator(_parse_argv),
    WithJsonSchema({"anyOf": [{"type": "string"}, {"type": "array", "items": {"type": "string"}, "minItems": 1}]}),
    ValueKind.COMMAND,
]
ModelRef = Annotated[str, AfterValidator(_check_model), ValueKind.MODEL]
Address = Annotated[str, AfterValidator(_check_address), WithJsonSchema({"type": "string", "format": "ipv4"})]
Subnet = Annotated[str, AfterValidator(_check_subnet)]
EnvName = Annotated[str, require(_VARIABLE.fullmatch, '"{}" is not a valid variable name; use letters, digits and _')]
Text = Annotated[str, BeforeValidator(to_text), WithJsonSchema({"type": ["string", "number", "boolean"]})]
_OwnEnvName = Annotated[
    EnvName, require(_NOT_RESERVED.match, "{} is set by yrnode itself; remove it, and use the keys of this file")
]
Env = Annotated[dict[_OwnEnvName, Text], ValueKind.ENV]
EnvSource = Path | dict[str, str]
"""An entry of `env_from`: a script, or commands by the variables that get their outputs."""
_ENV_SOURCE_SCHEMA = {
    "anyOf": [{"type": "string", "format": "path"}, {"type": "object", "additionalProperties": {"type": "string"}}]
}
EnvSources = Seq[
    Annotated[EnvSource, BeforeValidator(_parse_env_source), WithJsonSchema(_ENV_SOURCE_SCHEMA), ValueKind.TEXT]
]
_ARG_SCHEMA = {"type": ["string", "number", "boolean", "array", "object"]}
_Arg = Annotated[Any, BeforeValidator(_parse_arg), WithJsonSchema(_ARG_SCHEMA)]
_Flag = Annotated[str, require(_FLAG.fullmatch, '"{}" is not a flag; use its long name, such as max-model-len')]
Args = Annotated[
    dict[Annotated[_Flag, AfterValidator(normalize_name)], _Arg],
    BeforeValidator(_check_spellings),
    ValueKind.ARGS,
]
Flags = Annotated[dict[_Flag, Text], ValueKind.FLAGS]
