"""The base model and field types of all resources, and helpers that build CEL validation rules."""

from typing import Annotated, Any

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field
from pydantic.alias_generators import to_camel

from curve_storage.model.pool_names import MAX_POOL_NAME_LENGTH

NODE_NAME = Annotated[str, Field(max_length=253, pattern=r"^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$")]
POOL_NAME = Annotated[str, Field(max_length=MAX_POOL_NAME_LENGTH, pattern=r"^[a-z0-9]([a-z0-9-]*[a-z0-9])?$")]
ABSOLUTE_PATH = Annotated[str, Field(max_length=512, pattern=r"^/[^\s:]*$")]
PORT = Annotated[int, Field(ge=1, le=65535)]
QUANTITY = Annotated[str, Field(max_length=32, pattern=r"^[0-9]+(\.[0-9]+)?([KMGTPE]i?|k)?$")]
_CRON = r"^(@(hourly|daily|midnight|weekly|monthly|yearly|annually)|([0-9A-Za-z*?,/-]+ +){4}[0-9A-Za-z*?,/-]+)$"
CRON_SCHEDULE = Annotated[str, Field(max_length=128, pattern=_CRON)]
Rule = dict[str, Any]
DaemonConfig = dict[str, Annotated[str, Field(max_length=4096)]]
IMAGE = Annotated[str, Field(min_length=1, max_length=512, pattern=r"^\S+$")]


def _secret_name(given: Any) -> str:
    name = given.get("name") if isinstance(given, dict) else given
    if not isinstance(name, str) or not 0 < len(name) <= 253:
        raise ValueError("invalid Secret reference: write {name: NAME} or NAME, with the name of a Secret")
    return name


SECRET_REFERENCE = Annotated[str, BeforeValidator(_secret_name)]
"""A Secret's name, written either as `{name: NAME}`, as in a pod's imagePullSecrets, or as a plain string."""


class ApiModel(BaseModel):
    """A model with camelCase field names in JSON.

    Unknown fields are ignored, because the API server has already rejected or pruned them.
    """

    model_config = ConfigDict(extra="ignore", alias_generator=to_camel, populate_by_name=True, frozen=True)


def rule(expression: str, message: str, **more: Any) -> dict[str, Any]:
    """Return one CEL rule for `x-kubernetes-validations`."""
    return {"rule": expression, "message": message, **more}


def rules(*items: dict[str, Any]) -> dict[str, Any]:
    return {"x-kubernetes-validations": list(items)}


def immutable(*fields: str, within: str = "") -> str:
    """Return a CEL expression that is true if none of `fields` was changed, added or removed.

    The rule belongs on a parent object, because a rule on the field itself is not evaluated when the field is added or
    removed.

    Args:
        *fields: Field names.
        within: The path from the rule's object to the fields.
    """

    def same(name: str) -> str:
        return f"has(self.{name}) == has(oldSelf.{name}) && (!has(self.{name}) || self.{name} == oldSelf.{name})"

    return " && ".join(same(f"{within}{name}") for name in fields)


def immutable_keys(config: str, pattern: str) -> str:
    """Return a CEL expression that is true if no key of `config` matching `pattern` was changed, added or removed."""

    def kept(one: str, other: str) -> str:
        """Return an expression that is true if `other` has each matching key of `one`, with the same value."""
        same = f"has({other}.{config}) && k in {other}.{config} && {other}.{config}[k] == {one}.{config}[k]"
        return f"(!has({one}.{config}) || {one}.{config}.all(k, !k.matches('{pattern}') || ({same})))"

    return f"{kept('self', 'oldSelf')} && {kept('oldSelf', 'self')}"


def opaque() -> dict[str, Any]:
    """Return the schema of a field that is copied into pods unchanged. The API server validates it there."""
    return {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
