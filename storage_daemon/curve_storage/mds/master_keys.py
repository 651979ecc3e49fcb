"""The master keys of an MDS, and the records that need them.

Each encrypted volume and file system has a random data key, which is stored only in wrapped form. The MDS unwraps it
for the clients that may use it. A missing master key affects nothing else, so the MDS also starts without its keyring.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator
from pathlib import Path

from curve_storage import keyring
from curve_storage.encryption import KeyWrapper, WrappedKey
from curve_storage.errors import ConfigError, FailedPrecondition
from curve_storage.keyring import Keyring
from curve_storage.mds.state import key_records
from curve_storage.mds.state.records import EntryRecord
from curve_storage.mds.state.tables import Tables
from curve_storage.telemetry import logs

RELOAD_SECONDS = 2.0
_ACTIVATION = "master-key-"
"""With a key's fingerprint, the name of a counter. The key that became active last has the highest of these."""
log = logs.get("mds")


class MasterKeys:
    """The keyring as it was last read. It outlives leadership terms.

    Attributes:
        wrapper: It has no keys until a keyring has been read.
        error: Why the keyring's file is unusable at present, or None. The keys that were read before still unwrap, but
            nothing new is wrapped with them, because they may exist nowhere else.
    """

    def __init__(self) -> None:
        self.wrapper = KeyWrapper(None)
        self.error: ConfigError | None = None
        self._keyring: Keyring | None = None

    def update(self, loaded: Keyring) -> None:
        """Use these keys from now on."""
        if loaded != self._keyring or self.error is not None:
            self._keyring, self.wrapper, self.error = loaded, KeyWrapper(loaded), None
            log.info("loaded the keyring", active=loaded.active, names=self.wrapper.names)

    async def reload(self, path: Path) -> None:
        """Read the keyring from a file, or set `error`."""
        try:
            self.update(await asyncio.to_thread(keyring.load, path))
        except ConfigError as error:
            if str(error) != str(self.error):
                log.error("cannot load the keyring; nothing encrypted can be created", error=str(error))
            self.error = error

    async def follow(self, path: Path) -> None:
        """Reload the keyring periodically until cancelled."""
        while True:
            await asyncio.sleep(RELOAD_SECONDS)
            await self.reload(path)

    def create_data_key(self, tables: Tables, rng: random.Random, size: int, where: str) -> WrappedKey:
        """Return a new data key of `size` bytes for the object `where`. Raises as `wrap`."""
        return self.wrap(tables, rng.randbytes(size), where)

    def wrap(self, tables: Tables, data_key: bytes, where: str) -> WrappedKey:
        """Encrypt the data key of the new object `where` with the active master key.

        Raises:
            FailedPrecondition: There is no keyring, or it lacks a key that is needed or newer. It is then outdated or
                wrong, and its active key may be discarded when it is corrected.
        """
        if self.error is not None:
            raise FailedPrecondition(f"cannot encrypt it: {self.error.what}", where=where, todo=self.error.todo)
        if not self.wrapper.active:
            raise FailedPrecondition(
                "cannot encrypt it: the cluster has no keyring",
                where=where,
                todo="Create one with `curve key generate`. Name its Secret in spec.encryption.secretName of the "
                "CurveCluster, or its file as `encryption_keys` in the configuration of the MDS",
            )
        if missing := self._missing(tables):
            raise FailedPrecondition(
                f"cannot encrypt it: the keyring lacks the key {min(missing)!r}, so it may be outdated or wrong",
                where=where,
                todo="Add that key. If it is lost, delete what `curve status` names, and purge the trash",
            )
        if self.is_superseded(tables):
            raise FailedPrecondition(
                f"cannot encrypt it: the keyring of this MDS is outdated. Its active key {self.wrapper.active!r} was "
                "replaced by a key that it lacks",
                where=where,
                todo="Wait until the MDS has the current keyring. If this one is current, add a new active key to it "
                "with `curve key generate`",
            )
        return self.wrapper.wrap(data_key)

    def activation(self, tables: Tables) -> tuple[str, int] | None:
        """Return the name and the value of the counter that records the active key, unless there is nothing to record.

        A keyring that is outdated or wrong is not recorded.
        """
        if self.error is not None or not self.wrapper.active:
            return None
        name, latest = self._counter_of(self.wrapper.active), _latest_activation(tables)
        if tables.counters.get(name) == latest or self.is_superseded(tables) or self._missing(tables):
            return None
        return name, latest + 1

    def _counter_of(self, name: str) -> str:
        return _ACTIVATION + self.wrapper.fingerprint(name).hex()

    def is_superseded(self, tables: Tables) -> bool:
        """Return whether the active key was active before, and the keyring lacks the one that became active last."""
        known = {name: tables.counters.get(self._counter_of(name), 0) for name in self.wrapper.names}
        return bool(known.get(self.wrapper.active)) and max(known.values()) < _latest_activation(tables)

    def _missing(self, tables: Tables) -> set[str]:
        needed = [key for _, key in encrypted_volumes(tables)] + [key for _, key in encrypted_filesystems(tables)]
        return {key.master for key in needed if not self.wrapper.find_master(key)}

    def is_outdated(self, tables: Tables, wrapped: WrappedKey) -> bool:
        """Return whether a data key can be wrapped again with a newer master key.

        That key must be recorded as the active one. The key of a wrong keyring is not, and may be discarded.
        """
        if self.error is not None or self.wrapper.find_master(wrapped) in ("", self.wrapper.active):
            return False
        return tables.counters.get(self._counter_of(self.wrapper.active)) == _latest_activation(tables)

    def rewrap(self, wrapped: WrappedKey, where: str) -> WrappedKey:
        """Return the same data key under the active master key, with the present one as its `previous`."""
        new = self.wrapper.wrap(self.wrapper.unwrap(wrapped, where))
        return WrappedKey(new.master, new.fingerprint, new.ciphertext, self.wrapper.find_master(wrapped))

    def needed_by(self, wrapped: WrappedKey) -> set[str]:
        """Return the names of the master keys that a data key needs now, or could need after a restore."""
        return {self.wrapper.find_master(wrapped) or wrapped.master, wrapped.previous} - {""}


def _latest_activation(tables: Tables) -> int:
    return max((value for name, value in tables.counters.items() if name.startswith(_ACTIVATION)), default=0)


def encrypted_volumes(tables: Tables) -> Iterator[tuple[EntryRecord, WrappedKey]]:
    """Yield the encrypted volumes with their keys, including deleted ones whose data can still be read."""
    for entry in tables.entries.values():
        if entry.data_key is not None and not tables.is_removable(entry):
            yield entry, entry.data_key


def encrypted_filesystems(tables: Tables) -> Iterator[tuple[str, WrappedKey]]:
    """Yield the names and keys of the encrypted file systems, including those that wait to be adopted."""
    for record in tables.filesystems.values():
        if record.data_key is not None:
            yield record.name, record.data_key
    for finding in tables.findings.values():
        if finding.key_record:
            yield str(finding.id), key_records.decode(finding.key_record)
