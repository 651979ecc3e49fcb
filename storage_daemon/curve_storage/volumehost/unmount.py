"""Unmount a FUSE mount through the helper process, and let the mount table decide whether that has worked."""

from pathlib import Path

from curve_storage.errors import CurveError, NotFound
from curve_storage.system.mountinfo import find_topmost, mounts
from curve_storage.volumehost.probe import probe


async def unmount(target: Path, *, lazy: bool, deadline: float) -> None:
    """Remove the topmost mount at `target`, if there is one.

    A helper that times out or dies may have done its work, so its error counts only if the mount is still there.

    Raises:
        InUse: The mount is busy, and `lazy` is not set.
        CurveError: The helper failed or took more than `deadline` seconds. The mount may still disappear later.
    """
    before = find_topmost(target, mounts())
    if before is None:
        return
    try:
        await probe("unmount-lazy" if lazy else "unmount", target, deadline=deadline)
    except NotFound:
        return
    except CurveError:
        if find_topmost(target, mounts()) == before:
            raise
