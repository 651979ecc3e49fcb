"""Keep the interpreter from shutting down while a native library's thread is still running Python code."""

import sys
import threading
import time

_TIMEOUT = 10.0


def wait_for_native_threads() -> None:
    """Wait up to ten seconds until only threads that Python has started are running Python code.

    Register this function with `atexit`. A Rust library completes a future by calling into the event loop from its own
    thread, and the program can reach its end before that call has returned. Python terminates such a thread when it
    next takes the GIL, and Rust then aborts the process, so a command that has succeeded would die from SIGABRT.
    """
    deadline = time.monotonic() + _TIMEOUT
    while time.monotonic() < deadline:
        # Frames exist for every thread that runs Python code, but `threading` does not list native ones.
        if sys._current_frames().keys() <= {thread.ident for thread in threading.enumerate()}:
            return
        time.sleep(0.001)
