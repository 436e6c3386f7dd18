"""Turn the types into JSON schemas."""

from collections.abc import Mapping
from typing import Any

from pydantic import TypeAdapter
from pydantic.json_schema import GenerateJsonSchema, JsonSchemaMode, JsonSchemaValue
from pydantic_core import core_schema

from yrnode.interface.doc import Doc
from yrnode.interface.events import RECORD_KEYS
from yrnode.interface.requests import REQUEST_KEYS
from yrnode.model.event import Event

REFERENCE = "#/components/schemas/"

_DESCRIBED_RECORDS = RECORD_KEYS | REQUEST_KEYS


class _Generator(GenerateJsonSchema):
    """A later version may add keys and values to an answer. A request has only the known keys."""

    def field_title_should_be_set(self, schema: Any) -> bool:
        return False

    def normalize_name(self, name: str) -> str:
        return super().normalize_name(name).removesuffix("Json")

    def enum_schema(self, schema: core_schema.EnumSchema) -> JsonSchemaValue:
        return {"type": "string", **Doc("", schema["members"]).describe()}

    def dataclass_schema(self, schema: core_schema.DataclassSchema) -> JsonSchemaValue:
        found = super().dataclass_schema(schema)
        kind = schema["cls"]
        found.pop("description", None)
        if kind not in _DESCRIBED_RECORDS:
            return {**found, "additionalProperties": False}
        for key, value in found["properties"].items():
            value.pop("default", None)
            value.update(_DESCRIBED_RECORDS[kind][key].describe())
        # Only the event itself leaves out what is empty.
        return found if kind is Event else {**found, "required": list(found["properties"])}

    def sort(self, value: JsonSchemaValue, parent_key: str | None = None) -> JsonSchemaValue:
        return value


def build_schemas(types: Mapping[Any, Any]) -> tuple[dict[Any, JsonSchemaValue], dict[str, JsonSchemaValue]]:
    """Return the schema of each type under its key, and by name the schemas that these refer to."""
    mode: JsonSchemaMode = "validation"
    adapters = [(key, mode, TypeAdapter(kind)) for key, kind in types.items()]
    schemas, shared = TypeAdapter.json_schemas(
        adapters, ref_template=REFERENCE + "{model}", schema_generator=_Generator
    )
    named = shared.get("$defs", {})
    for schema in named.values():
        schema.pop("title", None)
    return {key: schema for (key, _), schema in schemas.items()}, dict(sorted(named.items()))
