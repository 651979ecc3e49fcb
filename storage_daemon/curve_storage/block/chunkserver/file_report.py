"""Decode a chunk file or a layer file for `curve chunk show`. Nothing is modified, and no daemon is needed.

A snapshot freezes the files of a chunk, and later writes go to a *layer* file on top of them. A chunk's files form its
*stack*. The header of a layer has an ID of its own in place of the chunk's, so only the copyset's *checkpoint*, the
file with its last saved state, tells to which stack it belongs. Every write carries its volume's *sequence number*,
which each snapshot raises.
"""

from dataclasses import dataclass
from pathlib import Path

from curve_storage.block.chunkserver.copyset import checkpoint
from curve_storage.block.chunkserver.copyset.layer_stack import Layer, LayerStack, decode_stack, is_layer
from curve_storage.block.chunkserver.disk.block_bitmap import extents
from curve_storage.block.chunkserver.disk.chunk_file import HEADER_SIZE, MAGIC, decode_header
from curve_storage.errors import InvalidArgument, NotFound
from curve_storage.units import BLOCK_SIZE


@dataclass
class FileReport:
    """The header of a chunk or layer file, and what its copyset's checkpoint says about the file.

    Blocks are listed as in "0-3,7".

    Attributes:
        kind: "chunk" or "layer".
        version: The version of the file's format.
        group: The ID of its copyset's Raft group.
        chunk: The chunk that the file belongs to, or None for a layer that the checkpoint does not list.
        sn: The highest snapshot sequence number with which the file was written.
        written: The blocks that the header lists as written. It may lack those written since the last checkpoint.
        birth: The sequence number at which the file was created, if its volume has had snapshots or is a clone.
        owned: The blocks whose contents the file determines in that case. The others come from older layers or from the
            source of the clone.
        origin: The source of a cloned chunk, as `<volume>@<snapshot>:<chunk>`.
    """

    kind: str
    version: int
    group: int
    chunk: int | None
    volume: int
    sn: int
    written: str
    checksum: int
    checksum_valid: bool
    birth: int | None = None
    owned: str | None = None
    origin: str | None = None


def describe_file(path: Path) -> FileReport:
    """Describe a chunk or layer file from its header and its copyset's last checkpoint.

    Raises:
        NotFound: The file does not exist.
        InvalidArgument: It cannot be read, or has no chunk header.
        Corruption, NewerVersion: The checkpoint next to it cannot be decoded.
    """
    try:
        with path.open("rb") as file:
            page = file.read(HEADER_SIZE)
        if len(page) < HEADER_SIZE or not page.startswith(MAGIC):
            raise InvalidArgument(
                "cannot decode the file: it has no chunk header",
                where=str(path),
                todo="Name a chunk_* or layer_* file. A new file gets its header at the next checkpoint",
            )
        header = decode_header(page)
        found = _find_layer(path.parent, header.chunk)
    except OSError as error:
        raise (NotFound if isinstance(error, FileNotFoundError) else InvalidArgument)(
            f"cannot read the file: {error.strerror}",
            where=str(error.filename or path),
            todo="Name a file below `copysets` in a chunkserver's data directory, as a user who may read it",
        ) from error
    report = FileReport(
        kind="layer" if is_layer(header.chunk) else "chunk",
        version=header.version,
        group=header.group,
        chunk=None if is_layer(header.chunk) else header.chunk,
        volume=header.volume,
        sn=header.sn,
        written=_format_blocks(header.written),
        checksum=header.checksum,
        checksum_valid=header.is_intact,
    )
    if found is not None:
        stack, layer = found
        report.chunk = stack.chunk
        report.birth = layer.birth
        report.owned = _format_blocks(layer.owned)
        if stack.origin is not None:
            report.origin = f"{stack.origin.volume}@{stack.origin.snapshot}:{stack.origin.chunk:016x}"
    return report


def _find_layer(directory: Path, file: int) -> tuple[LayerStack, Layer] | None:
    if not (directory / checkpoint.FILE).exists():
        return None
    stacks = map(decode_stack, checkpoint.load(directory).layers.get("stacks", ()))
    return next(((stack, layer) for stack in stacks for layer in stack.layers if layer.file == file), None)


def _format_blocks(mask: int) -> str:
    runs = [(offset // BLOCK_SIZE, (offset + length) // BLOCK_SIZE - 1) for offset, length in extents(mask)]
    return ",".join(f"{first}-{last}" if first < last else str(first) for first, last in runs)
