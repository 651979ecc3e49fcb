"""Convert a pydantic model's JSON schema to the structural OpenAPI v3 schema that a CRD requires."""

from typing import Any

from pydantic import BaseModel

DROPPED = ("title", "discriminator", "$defs", "additionalProperties", "const")
"""The keywords that are not copied. `_convert` translates those that a CRD can express."""
RULES = "x-kubernetes-validations"
"""The keyword that holds the CEL validation rules of a field."""


def structural(model: type[BaseModel], *, defaults: bool = True) -> dict[str, Any]:
    """Return the model's schema with references inlined and without null types, as the API server requires.

    Args:
        model: The model to convert.
        defaults: Whether to keep default values. The API server fills them into a spec, but a status should contain
            only what was observed.
    """
    document = model.model_json_schema(by_alias=True, mode="validation")
    schema = _convert(document, document.get("$defs", {}))
    _normalize_defaults(schema, defaults)
    return schema


def _normalize_defaults(schema: dict[str, Any], keep: bool) -> None:
    """Remove all defaults from a schema in place or, with `keep`, build each object's default from its fields."""
    for child in [*schema.get("properties", {}).values(), schema.get("items"), schema.get("additionalProperties")]:
        if isinstance(child, dict):
            _normalize_defaults(child, keep)
    if not keep:
        schema.pop("default", None)
    elif isinstance(schema.get("default"), dict):
        # Spell out the nested defaults, because the API server validates a default against the rules before it fills
        # them in.
        children = schema.get("properties", {}).items()
        schema["default"] = {name: child["default"] for name, child in children if "default" in child}


def _convert(node: dict[str, Any], definitions: dict[str, Any]) -> dict[str, Any]:
    """Convert one node of a JSON schema and its children. `definitions` has the targets of its references."""
    merged = dict(node)
    reference = merged.pop("$ref", None)
    if reference is not None:
        # The rules of the field and those of the referenced class both apply.
        target = dict(definitions[reference.rsplit("/", 1)[1]])
        both = target.get(RULES, []) + merged.get(RULES, [])
        merged = {**target, **merged}
        if both:
            merged[RULES] = both
        return _convert(merged, definitions)
    if merged.get("x-kubernetes-preserve-unknown-fields"):
        keep = ("type", "description", "x-kubernetes-preserve-unknown-fields")
        return {key: merged[key] for key in keep if key in merged}
    # pydantic describes an optional field as "its type or null". In a CRD, such a field is simply absent.
    if "anyOf" in merged:
        options = [option for option in merged.pop("anyOf") if option.get("type") != "null"]
        if len(options) != 1:
            raise ValueError(
                f"cannot generate the CRD schema: Kubernetes requires one type per field, but a field has {options}"
            )
        if merged.get("default", ...) is None:
            del merged["default"]
        # The field's own items, rules and description override those of its type.
        return _convert({**options[0], **merged}, definitions)
    result: dict[str, Any] = {key: value for key, value in merged.items() if key not in DROPPED}
    if "const" in merged:
        result["enum"] = [merged["const"]]
    if "properties" in merged:
        result["properties"] = {name: _convert(child, definitions) for name, child in merged["properties"].items()}
        result["type"] = "object"
    elif isinstance(merged.get("additionalProperties"), dict):
        result["additionalProperties"] = _convert(merged["additionalProperties"], definitions)
        # The API server estimates the cost of a CEL rule from the largest possible value, so a map needs a bound.
        result.setdefault("maxProperties", 100)
    if "items" in merged:
        result["items"] = _convert(merged["items"], definitions)
    return result
