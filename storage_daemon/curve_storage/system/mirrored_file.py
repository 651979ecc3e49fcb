"""Store a small JSON document in two checksummed files, so that corruption of one of them loses nothing.

`<name>` and `<name>.copy` hold the same bytes. Each is replaced atomically by a function that the caller supplies,
`<name>` first. The copy is used only if `<name>` is corrupt or missing. It can be one update behind, but only after a
crash between the two writes.
"""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

from crc32c import crc32c

CHECKSUM = "crc32c"


def encode(body: dict[str, Any]) -> bytes:
    """Serialize `body` as JSON with an added checksum field."""
    text = json.dumps(body, sort_keys=True)
    return json.dumps({**body, CHECKSUM: crc32c(text.encode())}, indent=1).encode()


def decode(data: bytes) -> dict[str, Any]:
    """Parse a JSON document that `encode` wrote, verify its checksum, and return it without the checksum field.

    Raises ValueError unless `data` is exactly what `encode` produced.
    """
    body = json.loads(data)
    if not isinstance(body, dict) or CHECKSUM not in body:
        raise ValueError("not a JSON object with a checksum")
    del body[CHECKSUM]
    if encode(body) != data:
        raise ValueError("the checksum does not match")
    return body


def mirror_path(path: Path) -> Path:
    """Return the path of the second copy of `path`."""
    return path.with_name(path.name + ".copy")


def save(path: Path, body: dict[str, Any], write: Callable[[Path, bytes], None]) -> None:
    """Write `body` as checksummed JSON to `path` and to its second copy, `<path>.copy`.

    `write` must replace one file atomically and durably.
    """
    data = encode(body)
    write(path, data)
    write(mirror_path(path), data)


def load(path: Path, write: Callable[[Path, bytes], None]) -> tuple[dict[str, Any], list[str]]:
    """Read a JSON document that is stored twice, and rewrite a corrupt, missing or outdated copy from the intact one.

    Returns:
        The document, and one message for each file that was repaired.

    Raises:
        FileNotFoundError: Neither file exists.
        ValueError: Neither file is intact.
        OSError: A file cannot be read or rewritten.
    """
    document: dict[str, Any] | None = None
    problems: dict[Path, str] = {}
    absent = 0
    for candidate in (path, mirror_path(path)):
        try:
            data = candidate.read_bytes()
            body = decode(data)
        except FileNotFoundError:
            absent += 1
            problems[candidate] = "is missing"
            continue
        except ValueError as error:
            problems[candidate] = f"is damaged ({error})"
            continue
        if document is None:
            document = body
        elif body != document:
            problems[candidate] = "is outdated"
    if absent == 2:
        raise FileNotFoundError(2, "No such file or directory", str(path))
    if document is None:
        raise ValueError("; ".join(f"{candidate.name} {problem}" for candidate, problem in problems.items()))
    for candidate in problems:
        write(candidate, encode(document))
    return document, [
        f"{candidate} {problem}; it was restored from its copy" for candidate, problem in problems.items()
    ]
