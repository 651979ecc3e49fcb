"""Make file system calls that may hang in a helper process, so that a hung mount never blocks the volume host.

The helper is `python -m curve_storage.volumehost.probe OPERATION PATH`. It prints one JSON object, which is empty on
success and otherwise has the `ErrorDetails`. Those are imported only for a failure, because I/O may be waiting for the
helper to start.
"""

import asyncio
import errno
import json
import os
import sys
from contextlib import suppress
from pathlib import Path

from curve_storage.errors import CurveError, DeadlineExceeded, FailedPrecondition, Internal, NotFound
from curve_storage.fuse import mount


async def probe(operation: str, path: Path, *, deadline: float) -> None:
    """Run `statfs`, `stat`, `write`, `unmount` or `unmount-lazy` on `path` in a helper process.

    `write` changes nothing, and raises FailedPrecondition if the file system refuses writes.

    Raises:
        DeadlineExceeded: The call took longer than `deadline` seconds. It may have taken effect all the same. The
            helper is killed, but remains if it is blocked in the kernel.
        CurveError: The operation failed.
    """
    helper = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "curve_storage.volumehost.probe", operation, str(path),
        stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.PIPE, start_new_session=True,
    )  # fmt: skip
    try:
        async with asyncio.timeout(deadline):
            out, _ = await helper.communicate()
    except TimeoutError as error:
        raise DeadlineExceeded(
            f"{operation} did not return within {deadline:g} s",
            where=str(path),
            todo="Check the health of the volume or mount",
        ) from error
    finally:
        # A helper that outlived this call could unmount whatever is mounted at the path next.
        if helper.returncode is None:
            with suppress(ProcessLookupError):
                helper.kill()
    try:
        reply = json.loads(out)
    except ValueError as error:
        raise Internal(f"the {operation} helper failed with status {helper.returncode}", where=str(path)) from error
    if reply:
        raise _decode_error(reply)


def _encode_error(error: CurveError) -> object:
    import msgspec

    from curve_storage.volumehost.ipc.error_details import ErrorDetails

    return msgspec.to_builtins(ErrorDetails.of(error))


def _decode_error(reply: object) -> CurveError:
    import msgspec

    from curve_storage.volumehost.ipc.error_details import ErrorDetails

    return msgspec.convert(reply, ErrorDetails).to_error()


def perform(operation: str, path: Path) -> None:
    """Run `statfs`, `stat`, `write`, `unmount` or `unmount-lazy` on `path` directly. The helper process calls this."""
    if operation == "statfs":
        os.statvfs(path)
    elif operation == "stat":
        path.stat()
    elif operation == "write":
        _try_write(path)
    elif operation in ("unmount", "unmount-lazy"):
        mount.unmount(path, lazy=operation == "unmount-lazy")
    else:
        raise Internal(f"unknown probe operation {operation!r}")


def _try_write(path: Path) -> None:
    """Test whether a file system accepts writes, without changing it.

    This removes an extended attribute that does not exist, for which ext4 starts a transaction. A healthy file system
    therefore answers ENODATA, and one that has become read-only or has shut down answers EROFS or EIO.
    """
    try:
        os.removexattr(path, "trusted.curve.probe")
    except OSError as error:
        if error.errno in (errno.EROFS, errno.EIO):
            raise FailedPrecondition(f"the file system refuses writes: {error.strerror}", where=str(path)) from error
        if error.errno != errno.ENODATA:
            raise


def main() -> None:
    operation = sys.argv[1]
    path = Path(sys.argv[2])
    failure: CurveError | None = None
    try:
        perform(operation, path)
    except FileNotFoundError:
        failure = NotFound("no such file or directory", where=str(path))
    except OSError as error:
        failure = Internal(f"{operation} failed: {error.strerror}", where=str(path))
    except CurveError as error:
        failure = error
    print(json.dumps({} if failure is None else _encode_error(failure)))


if __name__ == "__main__":
    main()
