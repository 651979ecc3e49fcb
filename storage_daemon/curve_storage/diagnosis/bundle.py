"""Write and read support bundles, which are gzip-compressed tar archives.

A bundle contains consecutive states of the cluster, the findings that follow from them, and any other files that the
caller adds. A state has no field for keys, tokens or the options of object stores, and its texts are redacted.
"""

import io
import tarfile
import zlib
from collections.abc import Iterable, Sequence
from itertools import chain
from pathlib import Path
from typing import BinaryIO, Final

import msgspec

from curve_storage.diagnosis.findings import examine
from curve_storage.diagnosis.model import ClusterState
from curve_storage.diagnosis.redaction import redact_states
from curve_storage.errors import InvalidArgument
from curve_storage.untrusted import relative_path

_STATES: Final = "states.json"


def decode_state(data: bytes | str) -> ClusterState:
    """Decode the output of `curve state`, or raise InvalidArgument."""
    try:
        return msgspec.json.decode(data, type=ClusterState)
    except msgspec.DecodeError as error:
        raise InvalidArgument(
            f"cannot decode the state of the cluster: {error}", todo="Use the same version of Curve as the cluster"
        ) from None


def write_bundle(file: BinaryIO, states: Sequence[ClusterState], files: Iterable[tuple[str, bytes]] = ()) -> None:
    """Write a support bundle with one or more cluster states, oldest first, and further files as (name, contents)."""
    states = redact_states(states)
    findings = msgspec.json.format(msgspec.json.encode(examine(states)))
    with tarfile.open(fileobj=file, mode="w:gz", compresslevel=3) as archive:
        for name, data in chain([(_STATES, msgspec.json.encode(list(states))), ("findings.json", findings)], files):
            member = tarfile.TarInfo(relative_path(name))
            member.size = len(data)
            member.mtime = int(states[-1].time)
            member.mode = 0o600
            archive.addfile(member, io.BytesIO(data))


def read_bundle(path: Path) -> list[ClusterState]:
    """Return the states in a bundle, oldest first, or raise InvalidArgument. Nothing is extracted to the disk."""
    problem = "it contains no state"
    try:
        with tarfile.open(path, "r:gz") as archive:
            member = archive.extractfile(_STATES)
            if member and (states := msgspec.json.decode(member.read(), type=list[ClusterState])):
                return states
    except (OSError, EOFError, KeyError, tarfile.TarError, zlib.error, msgspec.DecodeError) as error:
        problem = str(error)
    raise InvalidArgument(
        f"cannot read the support bundle: {problem}", where=str(path), todo="Create one with `curve support-bundle`"
    )
