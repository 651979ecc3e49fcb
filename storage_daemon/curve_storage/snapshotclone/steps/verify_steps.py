"""The step that verifies a backup by reading all of it. After an interruption, it continues near where it was.

A backup's *index* lists *pages*, each a group of *pieces* of its content. The page's `listing` is a piece that names
them. A *blob* is one stored copy of a piece, and a *pack* is an object that holds blobs.
"""

from collections.abc import Sequence

from curve_storage.errors import Corruption
from curve_storage.snapshotclone.steps.task_run import TaskRun
from curve_storage.snapshotclone.store import format
from curve_storage.snapshotclone.store.format import Index, Page, Piece


async def verify(run: TaskRun) -> None:
    """Read everything that a backup uses, and fail at the end if any object is missing or damaged."""
    index = await run.context.repository.read_index(run.task.source.id)
    # The task's cursor is the number of pages that earlier attempts have checked.
    checked_pages = run.task.cursor
    sizes = [page.size for page in index.pages]
    await run.save(done_bytes=sum(sizes[:checked_pages]), total_bytes=sum(sizes))
    for page in index.pages[checked_pages:]:
        await _check_page(run, index, page)
        checked_pages += 1
        await run.advance(page.size, cursor=checked_pages)
    if run.task.problems:
        raise Corruption(
            f"{run.task.problem_count} of its {len(index.packs)} objects are missing or damaged",
            where=f"backup {run.task.source.id}",
            todo="Make a new backup, which uploads their content again",
        )
    if lost := index.header.lost_ranges:
        raise Corruption(
            f"the backup lacks data in bytes {lost}, which could not be read from its volume",
            where=f"backup {run.task.source.id}",
            todo="Overwrite those bytes in the volume, and make a new backup",
        )


async def _check_page(run: TaskRun, index: Index, page: Page) -> None:
    # `read_page` is satisfied with one intact copy of the page's list of pieces, so all copies are checked first.
    await run.with_retries(_check_pieces, run, index, [page.listing])
    try:
        pieces = await run.with_retries(run.context.repository.read_page, index, page)
    except Corruption as error:
        _report(run, error)
        return
    for batch in format.in_batches(pieces):
        await run.with_retries(_check_pieces, run, index, batch)


async def _check_pieces(run: TaskRun, index: Index, pieces: Sequence[Piece]) -> None:
    """Read every stored copy of these pieces, and report each object that has a damaged one."""
    copies = [(piece, blob) for piece in pieces for blob in piece.blobs]
    async with run.within_limits(sum(piece.size for piece in pieces)):
        results = await run.context.repository.read_blobs(index, copies)
    errors_by_object = {result.where: result for result in results if isinstance(result, Corruption)}
    for error in errors_by_object.values():
        _report(run, error)


def _report(run: TaskRun, error: Corruption) -> None:
    run.report_problem(f"{error.where}: {error.what}")
