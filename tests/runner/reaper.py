"""Kill the processes that tests leave behind, once pytest has exited for whatever reason.

Fixtures cannot guarantee that: after an interrupt, pytest-xdist kills its workers before they have cleaned up. Nor can
PR_SET_PDEATHSIG, which fires when the starting thread ends, and misses daemons that must outlive their parents. Each
pytest process therefore puts a random mark into the environment that its descendants inherit, and starts a reaper.
"""

import os
import secrets
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from curve_storage.playground import processes

MARK = "CURVE_TEST_RUN"


@contextmanager
def reaping() -> Iterator[None]:
    """Kill all processes that are started within the block, and their descendants, when it or this process ends."""
    mark = secrets.token_hex(8)
    # The reaper must survive both Ctrl-C and the reaper of an enclosing pytest process.
    os.environ.pop(MARK, None)
    command = [sys.executable, "-P", __file__, mark]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, start_new_session=True):
        os.environ[MARK] = mark
        yield


def main() -> None:
    # The pipe is closed when the block or its process ends.
    sys.stdin.buffer.read()
    # A supervisor may restart a process in the meantime. Stop when only unkillable processes remain.
    while (found := processes.find_marked(sys.argv[1], variable=MARK)) and processes.kill(found) != found:
        pass


if __name__ == "__main__":
    main()
