"""Tell applications that writes which were already acknowledged have been dropped.

That happens when their upload or commit fails permanently, or if the metaserver rejects a *journal*, the log of changes
that this mount has made locally under a lease. The error, ENOSPC or EIO, is recorded in three places:

1. For each *handle* (open file) that exists at that moment.
2. For the inode on this node, so that an fsync through a handle that is opened later reports it too.
3. In the inode at the metaserver (`Inode.write_error`), so that an fsync on another mount reports it too.

An error counts as *reported* only when fsync has returned it, because nobody receives the result of close when a
process exits. The calls on a handle with an error do this:

    Call    While the error is unreported       Once it is reported
    write   Fails once.                         Clears record 1, and proceeds.
    close   Fails, and clears nothing.          Succeeds.
    fsync   Fails, and clears records 2 and 3.  Fails again, so that a retry is not taken for success.

A rename or link fails while record 2 or 3 exists, and clears nothing. Emptying the file clears both.

`HandleTable` stores records 1 and 2, so that they survive a restart of the data process. The write path
calls its `clear_reported` directly, before `raise_for_write`.
"""

import errno
import os

from curve_storage.aio import eager
from curve_storage.fs.client.handle_bits import may_write
from curve_storage.fs.client.handles import HandleTable
from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.client.open_file import OpenFile


class WriteErrors:
    """Decides which calls fail because earlier writes were dropped."""

    def __init__(self, handles: HandleTable, metadata: MetadataClient) -> None:
        self._handles = handles
        self._metadata = metadata

    async def record_rejected_journal(self, ino: int, *, wait: bool) -> None:
        """Record EIO for a file if the metaserver has rejected journaled changes of it.

        With `wait`, first wait until the journals of its partition have been sent.
        """
        # Both calls report a rejection by raising OSError, and only once. Recording it keeps it for the handles.
        try:
            if wait:
                await self._metadata.sync(ino)
            else:
                self._metadata.report_loss(ino)
        except OSError:
            self._handles.record_error(ino, errno.EIO)

    def clear_reported(self, ino: int) -> None:
        """Clear the reported errors of all handles of a file, because it is being changed again."""
        for handle in list(self._handles.by_inode.get(ino, ())):
            self._handles.clear_reported(ino, handle)

    def on_truncated(self, ino: int, size: int) -> None:
        self.clear_reported(ino)
        # Emptying the file would have removed the dropped writes anyway.
        if not size:
            self._handles.set_inode_error(ino, 0)

    def raise_for_write(self, handle: int) -> None:
        """Raise a handle's error, unless a write has raised it before."""
        if (error_number := self._handles.errors.get(handle)) and handle not in self._handles.failed_write:
            self._handles.failed_write.add(handle)
            raise OSError(error_number, os.strerror(error_number))

    def raise_for_close(self, handle: int) -> None:
        if error_number := self._unreported_error(handle):
            raise OSError(error_number, os.strerror(error_number))

    def list_inodes(self) -> set[int]:
        """Return the inodes for which `raise_for_new_name` may raise an error."""
        handles = self._handles
        inos = set(handles.inode_errors) | self._metadata.list_losses()
        if handles.errors:
            inos.update(
                [ino for ino, opened in handles.by_inode.items() if not handles.errors.keys().isdisjoint(opened)]
            )
        return inos

    async def raise_for_new_name(self, ino: int) -> None:
        """Raise the error of a file that is about to be renamed or linked.

        Many programs ignore the result of close, and would otherwise replace a good file with an incomplete one.
        """
        await self.record_rejected_journal(ino, wait=False)
        handles = self._handles
        if error_number := handles.inode_errors.get(ino):
            raise OSError(error_number, os.strerror(error_number))
        # An fsync or a truncation through another handle may have cleared record 2. The program that has written the
        # file has not seen the error then, unless a write or an fsync on its own handle has failed.
        for handle in handles.by_inode.get(ino, ()):
            if may_write(handle) and handle not in handles.failed_write:
                self.raise_for_close(handle)

    async def raise_for_sync(self, file: OpenFile, handle: int) -> None:
        """Raise the error in any of the three records. The file's inode must have just been fetched."""
        ino = file.ino
        metaserver_error = 0 if file.content.inode is None else file.content.inode.write_error
        error_number = self._handles.errors.get(handle) or self._handles.inode_errors.get(ino) or metaserver_error
        if not error_number:
            return
        self._handles.mark_reported(ino, handle)
        if metaserver_error:
            # Record the error on this node before the metaserver forgets it, so that a crash cannot lose it.
            self._handles.set_inode_error(ino, error_number)
            await file.set_write_error(0)
        self._clear_after_reply(ino, handle)
        raise OSError(error_number, os.strerror(error_number))

    def _clear_after_reply(self, ino: int, handle: int) -> None:
        """Clear record 2 once the running request has been answered.

        If this process stops before that, the kernel resends the request to the next one, which must fail it too.
        """

        def on_replied(cancelled: bool) -> None:
            has_stopped = self._metadata.calls.fatal_error is not None
            # An unreported error means that more writes were dropped while the reply was on its way.
            if not (cancelled or has_stopped or self._unreported_error(handle)):
                self._handles.set_inode_error(ino, 0)

        eager.add_done_callback(on_replied)

    def _unreported_error(self, handle: int) -> int:
        """Return a handle's errno if no fsync has returned it yet, and otherwise 0."""
        return 0 if handle in self._handles.reported else self._handles.errors.get(handle, 0)
