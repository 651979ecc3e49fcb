"""Clear setuid, setgid and file capabilities when a file is modified.

The mount takes this duty over from the kernel (FUSE_HANDLE_KILLPRIV_V2), because otherwise the kernel would request the
file's capabilities before every write.
"""

from typing import Final

from curve_storage.fs.client.filesystem import Filesystem
from curve_storage.fs.mount import callers
from curve_storage.fuse.abi import SetAttr
from curve_storage.fuse.request import Request

_KILL_SUIDGID: Final = int(SetAttr.KILL_SUIDGID)
_SIZE: Final = int(SetAttr.SIZE)
_NO_CHANGE: Final = int(SetAttr.FH | SetAttr.LOCKOWNER | SetAttr.CTIME)
"""The bits of a SETATTR request that do not ask for a change by themselves."""


async def before_write(filesystem: Filesystem, ino: int, *, keeps_setid: bool) -> None:
    """Drop capabilities, and unless `keeps_setid` also setuid and setgid, before a file's content changes."""
    await filesystem.drop_capabilities(ino)
    if not keeps_setid:
        await filesystem.drop_privileges(ino)


async def before_fallocate(filesystem: Filesystem, ino: int, request: Request) -> None:
    """Drop privileges as `before_write` does. Unlike for a write, the kernel does not say whether setuid may stay."""
    with filesystem.using(ino) as file:
        inode = await file.content.get_inode()
        has_setid = inode.mode_without_setid != inode.mode
        await before_write(filesystem, ino, keeps_setid=has_setid and callers.identify(request).keeps_setid)


async def before_setattr(filesystem: Filesystem, ino: int, valid: int, request: Request) -> None:
    """Drop setuid, setgid and capabilities where a SETATTR request calls for it.

    A request that sets nothing comes from chown(-1, -1), which anybody may call. It drops setuid and setgid only for a
    caller who may change the mode. Raises as `Filesystem`.

    `valid` has a bit for each attribute that the request changes.
    """
    requested = valid & _KILL_SUIDGID
    sets_nothing = not valid & ~_NO_CHANGE
    if requested or sets_nothing:
        with filesystem.using(ino) as file:
            inode = await file.content.refresh()
            has_setid = inode.mode_without_setid != inode.mode
            if requested or (has_setid and callers.identify(request).may_change_mode(inode.uid)):
                await filesystem.drop_privileges(ino)
    if valid & _SIZE:
        await filesystem.drop_capabilities(ino)
