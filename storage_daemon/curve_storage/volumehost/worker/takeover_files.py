"""What a data process leaves on disk for its successor on kernels before Linux 6.9, which cannot resend FUSE requests.

- At an orderly exit, it saves its unanswered requests, and the successor runs them again.
- After a crash, the successor can only fail the lost requests, by sending an error for every recent request ID. A
  *long-running* request, such as a wait for a lock, may be older than those, so its ID is saved in advance.

An error of the disk costs only those requests. It must not stop the process, so it is logged and not raised.
"""

from pathlib import Path
from typing import TYPE_CHECKING

from curve_storage.telemetry import logs
from curve_storage.volumehost.worker import saved_requests

if TYPE_CHECKING:
    from curve_storage.fs.client.cipher import FileCipher


_log = logs.get("worker")


class TakeoverFiles:
    """The files in the directory of one volume or mount. `cipher` encrypts the requests, if the data is encrypted."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def save_requests(self, requests: list[bytes], cipher: FileCipher | None) -> None:
        try:
            saved_requests.save(self._directory, requests, cipher)
        except OSError as error:
            _log.error("cannot save the unanswered requests for the next data process; they fail", reason=str(error))

    def take_requests(self, cipher: FileCipher | None) -> list[bytes]:
        """Return the predecessor's requests, and remove them from the disk."""
        try:
            return saved_requests.take(self._directory, cipher)
        except OSError as error:
            _log.error("cannot read the requests that the previous data process saved; they fail", reason=str(error))
            return []

    def save_long_running(self, request_ids: list[int]) -> None:
        try:
            saved_requests.save_long_running(self._directory, request_ids)
        except OSError as error:
            _log.error(
                "cannot save the IDs of long-running requests; a crash would leave them hanging", reason=str(error)
            )

    def load_long_running(self) -> list[int]:
        try:
            return saved_requests.load_long_running(self._directory)
        except OSError as error:
            _log.error("cannot read the IDs of long-running requests; their callers may hang", reason=str(error))
            return []
