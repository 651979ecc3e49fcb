"""Decode the API server's JSON into structs, so that one odd object does not affect the others."""

import re
import threading
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

import msgspec

from curve_kube.objects.meta import KubeObject, ObjectMeta
from curve_storage.errors import CurveError, Unavailable

_MAX_DEPTH: Final = 100
"""The depth at which JSON is cut off if it is nested too deeply for Python. Curve reads nothing that deep."""
_STRING_OR_BRACKET: Final = re.compile(rb'"(?:[^"\\]++|\\.)*+"|[\[\]{}]')
_IDENTITY: Final = {"name": "name", "namespace": "namespace", "uid": "uid", "resourceVersion": "resource_version"}

# msgspec describes a struct type when it first decodes one. A thread that finds the description half finished crashes
# the process.
_MSGSPEC_LOCK: Final = threading.RLock()


class MalformedObject(CurveError):
    """A field of a Kubernetes object does not have the type that Curve expects."""


def decode[T](body: bytes, shape: type[T]) -> T:
    """Call `msgspec.json.decode` in a way that is safe in several threads."""
    with _MSGSPEC_LOCK:
        return msgspec.json.decode(body, type=shape)


def convert[T](document: object, shape: type[T]) -> T:
    """Call `msgspec.convert` in a way that is safe in several threads."""
    with _MSGSPEC_LOCK:
        return msgspec.convert(document, shape)


def parse[T](body: bytes, shape: type[T]) -> T:
    """Decode a response of the API server. Raises Unavailable if it is not JSON of this shape."""
    try:
        try:
            return decode(body, shape)
        # Kubernetes stores JSON with up to 10,000 levels, for example in a custom resource.
        except RecursionError:
            return decode(_cut_off_deep_values(body), shape)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise Unavailable(
            f"cannot decode a response of the Kubernetes API: {error}", todo="If this persists, check the API servers"
        ) from error


def from_json[K: KubeObject](kind: type[K], body: bytes) -> K:
    """Decode an object. A section that cannot be decoded gets its defaults, and `decode_error` says why."""
    with suppress(msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return decode(body, kind)
    return _convert_leniently(kind, parse(body, object))


def from_manifest[K: KubeObject](kind: type[K], manifest: Mapping[str, Any]) -> K:
    """Convert an object from plain JSON. Raises MalformedObject."""
    return require_complete(_convert_leniently(kind, manifest))


def require_complete[K: KubeObject](item: K) -> K:
    """Return the object, or raise MalformedObject if a part of it could not be decoded."""
    if item.decode_error:
        raise MalformedObject(
            f"cannot read a {item.resource.kind}: {item.decode_error}",
            where=f"{item.namespace}/{item.name}".removeprefix("/"),
            todo="Correct or delete the object",
        )
    return item


def _convert_leniently[K: KubeObject](kind: type[K], document: Any) -> K:
    try:
        return convert(document, kind)
    except msgspec.ValidationError:
        # Kubernetes writes some empty values as null, which means the same as leaving them out.
        document = _without_nulls(document)
    try:
        return convert(document, kind)
    except msgspec.ValidationError as error:
        return _salvage(kind, document if isinstance(document, dict) else {}, str(error))


def _salvage[K: KubeObject](kind: type[K], document: dict[str, Any], reason: str) -> K:
    """Return an object with those of its sections, such as `spec`, that can be decoded, and always with its name."""
    sections = {}
    for key, section in document.items():
        with suppress(msgspec.ValidationError):
            convert({key: section}, kind)
            sections[key] = section
    item = convert(sections, kind)
    if "metadata" not in sections and isinstance(metadata := document.get("metadata"), dict):
        identity: dict[str, Any] = {field: str(metadata.get(key, "")) for key, field in _IDENTITY.items()}
        item = msgspec.structs.replace(item, metadata=ObjectMeta(**identity))
    return msgspec.structs.replace(item, decode_error=reason)


def _without_nulls(value: Any, depth: int = 0) -> Any:
    if depth < _MAX_DEPTH and isinstance(value, Mapping):
        return {key: _without_nulls(each, depth + 1) for key, each in value.items() if each is not None}
    if depth < _MAX_DEPTH and isinstance(value, list):
        return [_without_nulls(each, depth + 1) for each in value]
    return value


def _cut_off_deep_values(body: bytes) -> bytes:
    """Replace each array and object below _MAX_DEPTH with null, without using recursion."""
    result = bytearray()
    copied_until = 0
    depth = 0
    for token in _STRING_OR_BRACKET.finditer(body):
        if token[0] in (b"[", b"{"):
            depth += 1
            if depth == _MAX_DEPTH:
                result += body[copied_until : token.start()] + b"null"
        elif token[0] in (b"]", b"}"):
            if depth == _MAX_DEPTH:
                copied_until = token.end()
            depth -= 1
    return bytes(result) + body[copied_until:]
