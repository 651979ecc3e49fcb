"""The `curve chunk` commands, which inspect the files on a chunkserver's disk.

A chunk starts as one *chunk file*. A snapshot freezes it, and later writes go to a sparse *layer file* on top of it.
Each snapshot also raises the volume's *sequence number*. The *checkpoint* is the copyset's last saved state, and says
to which chunk a layer belongs. The less obvious fields of the output are:

    Version          The version of the file's format.
    Copyset          POOL/COPYSET, as IDs.
    Sequence number  The highest one with which the file was written.
    Birth            The sequence number at which the file was created.
    Written blocks   The blocks that the file's header lists as written, such as "0-3,7".
    Owned blocks     The blocks whose contents this file determines, rather than an older layer or a clone's source.
    Origin           The source of a cloned chunk, as VOLUME@SNAPSHOT:CHUNK.

Birth and owned blocks exist only if the volume has had snapshots or is a clone.
"""

from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer

from curve_storage.cli import output
from curve_storage.cli.connect import OutputOption
from curve_storage.cli.output import Format

_DAMAGE_FOUND = 8

app = typer.Typer(help="Inspect the files on a chunkserver's disk.", no_args_is_help=True)


@app.command()
def show(
    file: Annotated[Path, typer.Argument(help="A chunk file or a layer file in a chunkserver's data directory.")],
    format: OutputOption = Format.TABLE,
) -> None:
    """Decode a chunk file or a layer file as of its last checkpoint. Exits with status 8 if its header is corrupt."""
    # These are imported here, so that they do not slow down the start of other commands.
    from curve_storage.block.chunkserver.file_report import describe_file
    from curve_storage.wire.messages import split_group

    report = describe_file(file)
    fields = [
        ("Kind", report.kind),
        ("Version", str(report.version)),
        ("Copyset", "/".join(map(str, split_group(report.group)))),
        ("Chunk", "not listed in the checkpoint" if report.chunk is None else f"{report.chunk:016x}"),
        ("Volume", str(report.volume)),
        ("Sequence number", str(report.sn)),
        ("Birth", "" if report.birth is None else str(report.birth)),
        ("Written blocks", report.written or "none"),
        ("Owned blocks", report.owned or ""),
        ("Origin", report.origin or ""),
        ("Header checksum", f"{report.checksum:08x} ({'valid' if report.checksum_valid else 'corrupt'})"),
    ]
    output.show_fields(asdict(report), fields, format)
    if not report.checksum_valid:
        raise typer.Exit(_DAMAGE_FOUND)
