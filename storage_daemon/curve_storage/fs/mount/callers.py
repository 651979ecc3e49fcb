"""Determine the user and the privileges of the process that has made a FUSE request.

A mount that allows ID mapping (FUSE_ALLOW_IDMAP) gets a user ID only with the requests that create an inode. The kernel
checks permissions itself, so few others need one. For those, the credentials are read from /proc, where they stay valid
while the process waits for the reply.
"""

from dataclasses import dataclass
from pathlib import Path
from typing import Final

from curve_storage.fuse import abi
from curve_storage.fuse.request import Request

_CAP_FOWNER: Final = 1 << 3
_CAP_FSETID: Final = 1 << 4
_CAP_SYS_ADMIN: Final = 1 << 21
_ALL_USERS: Final = range(abi.INVALID_UID)


@dataclass(frozen=True)
class Caller:
    """The credentials of a process. The defaults describe one that owns nothing and has no privileges.

    User IDs are those of the process's user namespace. A container runtime maps each volume with that namespace, so
    they are also the IDs that the file system stores.

    Attributes:
        uid: The user ID for access to files.
        capabilities: The effective capabilities, as a bit mask. They apply only within the user namespace.
        users: The user IDs that exist in the user namespace.
    """

    uid: int = abi.INVALID_UID
    capabilities: int = 0
    users: tuple[range, ...] = ()

    def may_change_mode(self, owner: int) -> bool:
        """Return whether the process may change the mode of a file that belongs to `owner`."""
        return self.uid == owner or (bool(self.capabilities & _CAP_FOWNER) and any(owner in ids for ids in self.users))

    @property
    def keeps_setid(self) -> bool:
        """Whether a file keeps its setuid and setgid bits when the process changes its content."""
        return self._has_on_node(_CAP_FSETID)

    @property
    def sees_trusted_attributes(self) -> bool:
        """Whether the process may list the extended attributes in the namespace "trusted"."""
        return self._has_on_node(_CAP_SYS_ADMIN)

    def _has_on_node(self, capability: int) -> bool:
        """Return whether the process has a capability on the node, and not only within a container's user namespace."""
        # A namespace that has all user IDs counts as the node's, because creating another one takes privileges there.
        return bool(self.capabilities & capability) and self.users == (_ALL_USERS,)


def identify(request: Request) -> Caller:
    """Return the credentials of a request's process. One that cannot be found is treated as unprivileged."""
    if request.uid != abi.INVALID_UID:
        # The request does not have the capabilities, so root is assumed to have all, and other users none.
        return Caller(request.uid, ~0 if request.uid == 0 else 0, (_ALL_USERS,))
    # A process outside the PID namespace of the volume host has the PID 0, for which /proc has no directory.
    process = Path(f"/proc/{request.pid}")
    try:
        return parse_credentials((process / "status").read_bytes(), (process / "uid_map").read_bytes())
    except OSError:
        return Caller()


def parse_credentials(status: bytes, uid_map: bytes) -> Caller:
    """Return the credentials in the files `status` and `uid_map` of a process. See proc(5) and user_namespaces(7)."""
    # The process chooses its name, in which the kernel escapes line feeds, but not carriage returns.
    fields = {name: value for name, _, value in (line.partition(b":") for line in status.split(b"\n"))}
    _real, _effective, _saved, uid_on_node = map(int, fields[b"Uid"].split())
    uid = abi.INVALID_UID
    users = []
    for line in uid_map.splitlines():
        first, first_on_node, count = map(int, line.split())
        users.append(range(first, first + count))
        if first_on_node <= uid_on_node < first_on_node + count:
            uid = first + uid_on_node - first_on_node
    return Caller(uid, int(fields[b"CapEff"], 16), tuple(users))
