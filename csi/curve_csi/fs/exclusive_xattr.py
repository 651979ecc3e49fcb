"""Acquire or release the exclusive write access of this node to a shared `ReadWriteOnce` volume.

Usage: `python exclusive_xattr.py ATTRIBUTE [NODE] DIRECTORY`.

With NODE, the program acquires the access. If another mount has it, the program prints that holder instead. Without
NODE, it releases the access.

This is a separate program because a call on a mount can block in the kernel. It imports only the standard library, so
it starts quickly.
"""

import errno
import os
import sys


def command(attribute: bytes, *, acquire_for: str | None) -> list[str]:
    """Return the command for the directory that is added as its last argument. `acquire_for` is a node's name."""
    node = [] if acquire_for is None else [acquire_for]
    return [sys.executable, "-I", "-S", __file__, os.fsdecode(attribute), *node]


def acquire(attribute: str, node: str, directory: str) -> bytes:
    """Acquire the access and return nothing, or return the description of the mount that has it. Raises OSError."""
    while True:
        try:
            os.setxattr(directory, attribute, os.fsencode(node))
            return b""
        except OSError as error:
            if error.errno != errno.EBUSY:
                raise
        try:
            return os.getxattr(directory, attribute)
        except OSError as error:
            # With ENODATA, the holder has just released the access.
            if error.errno != errno.ENODATA:
                raise


if __name__ == "__main__":
    if len(sys.argv) == 4:
        sys.stdout.buffer.write(acquire(*sys.argv[1:]))
    else:
        os.removexattr(sys.argv[2], sys.argv[1])
