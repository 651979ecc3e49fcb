"""A thread pool for work that must never run unobserved, such as a sync."""

import threading
from concurrent.futures import ThreadPoolExecutor


class FixedThreadPool(ThreadPoolExecutor):
    """A pool that starts all its threads at once, so that `submit` never has to start one.

    If a `ThreadPoolExecutor` cannot start a thread, `submit` raises an error but leaves the work in the queue. It then
    runs later, and nobody sees its result. A sync would consume the error that the next one must report, and a delayed
    rename would replace a newer file.

    Raises:
        RuntimeError: The threads cannot be started.
    """

    def __init__(self, threads: int, thread_name_prefix: str) -> None:
        super().__init__(threads, thread_name_prefix)
        # The base class starts a thread only if all others are busy.
        all_started = threading.Event()
        try:
            for _ in range(threads):
                self.submit(all_started.wait)
        finally:
            all_started.set()
