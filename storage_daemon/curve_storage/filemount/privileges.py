"""When setuid and setgid go, which a mount takes over from the kernel (HANDLE_KILLPRIV_V2).

Only then does the kernel not ask for a file's capabilities before each write, also before one that is passed through.
"""

from __future__ import annotations

from typing import Final

from curve_storage.client.files.filesystem import Filesystem, may_write
from curve_storage.fuse.abi import SetAttr

_ASKED: Final = int(SetAttr.KILL_SUIDGID)
_NO_CHANGE: Final = int(SetAttr.FH | SetAttr.LOCKOWNER | SetAttr.CTIME)


async def before_setattr(filesystem: Filesystem, node: int, valid: int, uid: int) -> None:
    """A SETATTR that sets nothing is all that is told of a write that is passed through, and of fallocate. But anybody
    can cause one, by chown(-1, -1). Raises as `Filesystem`."""
    asked = valid & _ASKED
    if asked or not valid & ~_NO_CHANGE:
        with filesystem.using(node) as file:
            owner = (await file.content.refresh()).uid
            if asked or uid in (0, owner) or any(map(may_write, filesystem.handles.of.get(node, ()))):
                await filesystem.drop_privileges(node)
