"""Write the backup of a volume to a sparse disk image, or that of a directory to a tar file.

A backup holds the plaintext of an encrypted volume or file system, and is encrypted as a whole with the keyring. An
export therefore needs no data key, and its result is not encrypted.

A backup's data is stored in large objects (*packs*), and its *index* lists *pages* that say where each part is. A
stream yields the data in order as *spans*, each with either its bytes or a Corruption that says why they are lost.
"""

from collections.abc import Callable
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Final

from curve_storage.aio.pacing import cooperatively
from curve_storage.errors import Corruption
from curve_storage.model.lost_ranges import LostRanges
from curve_storage.snapshotclone.export import tar_writer
from curve_storage.snapshotclone.export.output_file import OutputFile
from curve_storage.snapshotclone.store.backup_reader import BackupReader
from curve_storage.snapshotclone.store.backup_stream import BackupStream, DirectoryStream, DownloadPolicy
from curve_storage.snapshotclone.store.format import Content
from curve_storage.snapshotclone.store.repository import DAMAGE_REMEDY

PARALLEL_DOWNLOADS: Final = 16
"""Each has up to 4 MiB, so a latency of 100 ms allows 640 MiB/s."""
_SHOWN_PATH_BYTES: Final = 200


@dataclass
class Exporter:
    """Exports one backup. All data is authenticated and compared with its hash before it is written.

    Attributes:
        partial: Whether to write zeros for lost data, instead of raising Corruption.
        report: Is told how many bytes of data are done, and their total.
        warn: Shows the user a line about something that the file lacks.
        is_damaged: Whether the file lacks data.
    """

    backup: BackupReader
    policy: DownloadPolicy
    partial: bool
    report: Callable[[int, int], None]
    warn: Callable[[str], None]
    is_damaged: bool = False
    _shown_remedies: set[str] = field(default_factory=set, init=False)

    async def write(self, output: OutputFile) -> None:
        """Fill the file. Raises Corruption, or Unavailable after a long outage."""
        if self.partial:
            # This waits for all missing objects together. Otherwise, each would be waited for when it is needed.
            await self.policy.with_retries(self.backup.find_suspect_packs)
        else:
            try:
                # A missing object should end the export now, and not after hours.
                await self.policy.with_retries(self.backup.check_known_damage)
            except Corruption as error:
                self._accept_loss(error)
        if self.backup.index.header.filesystem:
            await self._write_tar(output)
        else:
            await self._write_image(output)

    async def _write_image(self, output: OutputFile) -> None:
        index = self.backup.index
        if lost := LostRanges.parse(index.header.lost_ranges):
            cause = f"the backup lacks data in bytes {lost}, which could not be read from its volume"
            self._accept_loss(Corruption(cause, where=self.backup.where))
        output.set_size(index.header.size)
        total = sum(page.size for page in index.pages)
        done = 0
        async with aclosing(BackupStream(self.backup, self.policy, PARALLEL_DOWNLOADS)) as stream:
            async for span in stream.read(Content.VOLUME):
                if isinstance(span.content, Corruption):
                    self._accept_loss(span.content)
                    lost |= LostRanges.of([span.volume_range])
                elif span.content != bytes(span.size):
                    output.write(span.volume_range.start, span.content)
                done += span.size
                self.report(done, total)
        if lost:
            self.warn(f"data within bytes {lost} is lost, and reads as zeros")

    async def _write_tar(self, output: OutputFile) -> None:
        async with aclosing(DirectoryStream(self.backup, self.policy, PARALLEL_DOWNLOADS)) as stream:
            with tar_writer.open_writer() as writer:
                try:
                    # Read the backup's list of files, and pass each validated item to the writer.
                    await stream.check(writer.add)
                except Corruption as error:
                    # Not even a partial export is possible without the list of files.
                    todo = (
                        _specific_remedy(error) or "Recover the object from a copy of the store, or use another backup"
                    )
                    raise Corruption(error.what, where=error.where, todo=todo) from error
                await writer.write_headers(output, self._leave_out)
                await self._fill_files(stream, writer, output)
        if writer.sockets:
            self.warn(f"left out {writer.sockets} sockets, which a tar file cannot hold")

    async def _fill_files(self, stream: DirectoryStream, writer: tar_writer.TarWriter, output: OutputFile) -> None:
        """Copy the files' data into the room that `write_headers` has left in the archive.

        The stream has the bytes of all *extents* (ranges of files) in a row, and there is one `place` for each, in the
        same order. Only the first `kept_bytes` of an extent are written. The rest lies beyond the end of its file, or
        belongs to a file that is left out, but must still be taken from the stream.
        """
        done = 0
        last_damaged = b""
        async for place in cooperatively(writer.list_placements()):
            offset = 0
            for span in await stream.take(place.length):
                kept_bytes = max(0, place.kept_bytes - offset)
                if not isinstance(span.content, Corruption):
                    output.write(place.position + offset, span.content[:kept_bytes])
                elif kept_bytes and place.path != last_damaged:
                    self._accept_loss(span.content)
                    self.warn(f"{_show(place.path)} has zeros for lost data: {span.content.where}")
                    last_damaged = place.path
                offset += span.size
            done += place.length
            self.report(done, stream.declared.object_bytes)

    def _leave_out(self, path: bytes) -> None:
        fault = f"the path {_show(path[:_SHOWN_PATH_BYTES])}... has more than {tar_writer.MAX_PATH_BYTES} bytes"
        self._accept_loss(Corruption(fault, where=self.backup.where))
        self.warn(f"{fault}, and is left out with everything below it")

    def _accept_loss(self, error: Corruption) -> None:
        """Note that the file will lack something, or raise Corruption if the user has not allowed that."""
        remedy = _specific_remedy(error)
        if not self.partial:
            todo = f"{remedy}. If that does not help, use" if remedy else "Use"
            raise Corruption(
                error.what, where=error.where, todo=f"{todo} another backup, or add --partial to export what is left"
            ) from error
        self.is_damaged = True
        if remedy and remedy not in self._shown_remedies:
            self._shown_remedies.add(remedy)
            self.warn(f"some of the missing data may be recoverable: {error}")


def _specific_remedy(error: Corruption) -> str:
    """Return the error's advice if the data may be recoverable, as from an archived object, or else ""."""
    return "" if error.todo == DAMAGE_REMEDY else error.todo


def _show(path: bytes) -> str:
    return path.decode(errors="backslashreplace")
