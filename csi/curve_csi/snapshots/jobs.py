"""Run work that takes longer than a CSI call may. The sidecar repeats its call until it gets the outcome."""

import asyncio
from collections.abc import Awaitable, Callable

from curve_storage.errors import Aborted
from curve_storage.telemetry import metrics

WAIT_SECONDS = 20.0
"""How long one call waits for a job. This is well below the timeout of the sidecars."""
ABANDON_SECONDS = 600.0
"""How long a job survives without a call. This exceeds the longest default retry interval of the sidecars."""
Report = Callable[[str], None]
"""A function that receives a description of a job's progress."""
Work = Callable[[Report], Awaitable[None]]

_RUNNING = metrics.gauge("curve_csi_running_jobs", "Snapshots, restores and copies that the CSI controller waits for")


class _Job:
    def __init__(self, work: Work) -> None:
        self.progress = "the operation has started"
        self.expiry: asyncio.TimerHandle | None = None
        self.task = asyncio.create_task(self._run(work))

    async def _run(self, work: Work) -> None:
        with _RUNNING.track_inprogress():
            await work(self._report)

    def _report(self, progress: str) -> None:
        self.progress = progress


class Jobs:
    """Runs operations in the background that can outlast one CSI call, so that a repeated call can wait for them.

    A job is identified by a key, and is kept until `wait` has reported its outcome, so no failure goes unnoticed. A job
    that nobody asks about is cancelled, because another replica of the controller has taken over its request. Callers
    must not use one key concurrently.
    """

    def __init__(self, wait_seconds: float = WAIT_SECONDS, abandon_seconds: float = ABANDON_SECONDS) -> None:
        self._wait_seconds = wait_seconds
        self._abandon_seconds = abandon_seconds
        self._jobs: dict[str, _Job] = {}

    def __contains__(self, key: str) -> bool:
        return key in self._jobs

    def start(self, key: str, work: Work) -> None:
        """Start a job under an unused key. The caller must call `wait` next."""
        self._jobs[key] = _Job(work)

    async def wait(self, key: str) -> None:
        """Wait for a job to end, and raise its error if it has failed. Cancelling the wait does not affect the job.

        Raises:
            Aborted: The job is still running. The message shows its progress.
        """
        job = self._jobs[key]
        if job.expiry is not None:
            job.expiry.cancel()
        try:
            await asyncio.wait([job.task], timeout=self._wait_seconds)
        finally:
            job.expiry = asyncio.get_running_loop().call_later(self._abandon_seconds, self._abandon, key)
        if not job.task.done():
            raise Aborted(job.progress, where=key, todo="The work continues, and the caller retries automatically")
        job.expiry.cancel()
        del self._jobs[key]
        job.task.result()

    def _abandon(self, key: str) -> None:
        self._jobs.pop(key).task.cancel()
