"""Restore items from the trash, by undoing their removals one at a time.

Every removed name is one *entry*, and an *item* is an entry together with its path. A deleted quota directory is a
single entry that stands for all its contents. `deletions` chooses the items and their order.
"""

import errno
import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import PurePosixPath
from typing import Final

from curve_storage.errors import AlreadyExists, FailedPrecondition, NotFound
from curve_storage.fs.admin import paths, referrals
from curve_storage.fs.client.meta.client import ANY_ERRNO, MetadataClient
from curve_storage.fs.maintenance.trash import TrashItem
from curve_storage.fs.protocol.model import ROOT_INO, TrashEntry
from curve_storage.fs.protocol.requests.trash import RestoreTrash

_REFUSALS: Final = {
    errno.ENOSPC: ("it does not fit into the quota", "Raise the quota or delete files, then repeat the command"),
    errno.EXDEV: (
        "a file must stay in its quota directory, and a quota directory directly below the root",
        "Choose another path with --to",
    ),
    errno.ESTALE: ("it has just been purged or restored", "See `curve fs trash list`"),
}


@dataclass
class RestoreReport:
    """The number of restored names, and the items that stay in the trash because their path exists."""

    restored: int = 0
    skipped: list[TrashItem] = field(default_factory=list)


async def restore(
    metadata: MetadataClient,
    items: list[TrashItem],
    source: PurePosixPath,
    target: PurePosixPath,
    on_progress: Callable[[int, int], None] = lambda _done, _total: None,
    *,
    skip_existing: bool = False,
) -> RestoreReport:
    """Restore items from the trash, putting what was at `source` at `target`. Nothing is overwritten.

    In `items`, a directory must precede its contents. `metadata` must belong to a *maintenance session*, an
    administrator's connection that runs each command exactly once.

    Raises:
        AlreadyExists: The path of an item is taken, and `skip_existing` is not set. Nothing has been restored.
        FailedPrecondition: An item cannot be restored. Those before it stay restored, and the others stay in the trash.
    """
    if not skip_existing:
        await _check_paths_are_free(metadata, items, source, target)
    report = RestoreReport()
    now = int(metadata.clock.wall() * 1e9)
    # A restored directory gets back its mtime from before the deletion, which restoring its contents must not change
    # again (`keep_parent_mtime`).
    original_mtimes = _directory_mtimes_before(items)
    directory_inos: dict[PurePosixPath, int] = {}
    restored_directories: set[int] = set()
    for done, item in enumerate(items, 1):
        entry = item.entry
        path = target / item.path.relative_to(source)
        if path.parent not in directory_inos:
            directory_inos[path.parent] = await _resolve_parent(metadata, path)
        parent = directory_inos[path.parent]
        command = RestoreTrash(
            entry.id,
            parent,
            os.fsencode(path.name),
            now,
            mtime=original_mtimes.get(entry.ino),
            keep_parent_mtime=parent in restored_directories,
        )
        refusal = await _restore_entry(metadata, entry, command)
        if refusal == errno.EEXIST:
            # The contents of a directory are restored into the one that has taken its place.
            if entry.is_quota_dir or not entry.is_directory:
                report.skipped.append(item)
        elif refusal:
            cause, remedy = _REFUSALS.get(refusal, (os.strerror(refusal), "Choose another path with --to"))
            raise FailedPrecondition(f"cannot restore {str(path)!r}: {cause}", todo=remedy)
        else:
            report.restored += 1
            if entry.is_directory:
                directory_inos[path] = entry.ino
                restored_directories.add(entry.ino)
        on_progress(done, len(items))
    return report


def _directory_mtimes_before(items: list[TrashItem]) -> dict[int, int]:
    """Return the mtime that each directory had before the first of these items was removed from it."""
    mtimes: dict[int, int] = {}
    for entry in sorted((each.entry for each in items), key=lambda entry: entry.id):
        mtimes.setdefault(entry.parent, entry.parent_mtime)
    return mtimes


async def _check_paths_are_free(
    metadata: MetadataClient, items: list[TrashItem], source: PurePosixPath, target: PurePosixPath
) -> None:
    """Raise AlreadyExists if restoring the items would mix them with files that have replaced some of them.

    For example, a restarted application may have created a new database, which would consume the log of the old one.
    """
    missing: set[PurePosixPath] = set()
    for item in items:
        path = target / item.path.relative_to(source)
        existing = None
        if path.parent not in missing:
            with suppress(NotFound):
                existing = await paths.resolve(metadata, str(path))
        if existing is None:
            missing.add(path)
        # Only an ordinary directory can be merged with an existing one. Its contents are checked by their own items.
        elif item.entry.is_quota_dir or not (item.entry.is_directory and existing.is_directory):
            raise AlreadyExists(
                f"nothing was restored, because {str(path)!r} exists again",
                todo="Restore to another path with --to. If old and new files may be mixed, pass --skip-existing",
            )


async def _restore_entry(metadata: MetadataClient, entry: TrashEntry, command: RestoreTrash) -> int:
    """Send the command that restores an entry, and return its errno."""
    # Names in the root must be unique across all partitions, so a quota directory's name is first assigned to its
    # partition. EREMOTE means that another client has undone the assignment since, and both steps are repeated.
    needs_name = entry.is_quota_dir and command.parent == ROOT_INO
    refusal = errno.EREMOTE
    try:
        while refusal == errno.EREMOTE:
            if needs_name and not await referrals.assign_name(metadata, command.name, entry.ino):
                return errno.EEXIST
            refusal = (await metadata.execute(entry.ino, command, expected=ANY_ERRNO)).errno
    # The command returns its errno, but `assign_name` raises that of a name which the root directory refuses.
    except OSError as invalid_name:
        return invalid_name.errno or errno.EINVAL
    return refusal


async def _resolve_parent(metadata: MetadataClient, path: PurePosixPath) -> int:
    try:
        return (await paths.resolve(metadata, str(path.parent))).ino
    except NotFound:
        raise FailedPrecondition(
            f"cannot restore {str(path)!r}: its parent directory does not exist",
            todo="Restore or create that directory, or choose another path with --to",
        ) from None
