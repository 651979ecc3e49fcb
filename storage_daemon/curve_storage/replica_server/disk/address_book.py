"""The addresses of the peer servers, as reported by the MDS in its heartbeat replies.

They are stored on disk, so that replicas can find their peers after a restart even if no MDS is available. The file has
a checksum, because a corrupted digit would still give a valid address.
"""

from collections.abc import Mapping
from pathlib import Path

from curve_storage.system import mirrored_file
from curve_storage.system.atomic_file import write_atomic
from curve_storage.telemetry import logs

FILE = "addresses.json"

log = logs.get("addresses")


class AddressBook:
    """Maps member IDs to addresses. Implements `consensus.api.AddressResolver`."""

    def __init__(self, path: Path) -> None:
        """Load the addresses stored at `path`."""
        self._path = path
        self._known: dict[int, str] = {}
        if path.exists():
            try:
                self._known = {
                    int(member_id): str(address)
                    for member_id, address in mirrored_file.decode(path.read_bytes()).items()
                }
            except ValueError as error:
                log.warning(
                    "the stored peer addresses are unreadable; waiting for the MDS to send them", error=str(error)
                )

    def address(self, member_id: int) -> str | None:
        return self._known.get(member_id)

    def update(self, addresses: Mapping[int, str]) -> None:
        """Merge the given addresses into the book and store it.

        Members that are not mentioned are kept, because an MDS that has just started may not know all of them yet. A
        member is dropped only if its address now belongs to another.
        """
        owners = {address: member_id for member_id, address in addresses.items()}
        merged = {**self._known, **addresses}
        known = {member_id: at for member_id, at in merged.items() if owners.get(at, member_id) == member_id}
        if known == self._known:
            return
        self._known = known
        try:
            write_atomic(self._path, mirrored_file.encode({str(member_id): at for member_id, at in known.items()}))
        except OSError as error:
            log.warning("failed to store the peer addresses; they are kept in memory only", error=str(error))
