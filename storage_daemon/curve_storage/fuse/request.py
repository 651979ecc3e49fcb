"""The context that is passed to every FUSE operation."""


class Request:
    """The identity of a FUSE request and the credentials of the process that made it.

    Attributes:
        fuse_request_id: The kernel's ID for the request (`unique`). It stays the same when the request is resent after
            a crash. IDs imply no order.
        resent: Whether the kernel is resending a request that a previous process read.
        uid: The process's user ID, or `abi.INVALID_UID` if the kernel omits it. The same applies to `gid`.
        flags: For reads and writes, the flags with which the file was opened, as in open(2).
        write_flags: For reads and writes, the FUSE flags of the request, such as `abi.WRITE_CACHE`.
    """

    __slots__ = ("flags", "fuse_request_id", "gid", "pid", "resent", "uid", "write_flags")

    def __init__(
        self, fuse_request_id: int, resent: bool, uid: int, gid: int, pid: int, flags: int = 0, write_flags: int = 0
    ) -> None:
        self.fuse_request_id = fuse_request_id
        self.resent = resent
        self.uid = uid
        self.gid = gid
        self.pid = pid
        self.flags = flags
        self.write_flags = write_flags
