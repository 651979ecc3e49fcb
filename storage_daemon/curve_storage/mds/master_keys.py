"""The master keys of an MDS, and the records that need them.

Each encrypted volume and file system has a random *data key*. It is stored only *wrapped*, which means encrypted with a
*master key* from the keyring file, and the MDS unwraps it for the clients that may use it. A missing master key affects
nothing else, so the MDS also starts without its keyring.

A master key is identified by its *fingerprint*, because its name can change. The keyring names one as *active*, and may
list others as *lost*, which says that no copy of them is left. When key B replaces key A as the active one:

1. `record_activation` stores that in etcd, unless the keyring is outdated (see `keyring_check`).
2. `needs_rewrap` is now true for each data key that is wrapped with A, and `rewrap` wraps it with B.
3. The copysets still have copies that are wrapped with A, so `WrappedKey.previous` names A until `key_rotation` has
   replaced those. Such a data key is in an *unfinished rotation*.
"""

import asyncio
import random
from collections.abc import Iterator
from pathlib import Path

from msgspec.structs import replace

from curve_storage.aio.repeat import repeat
from curve_storage.crypto import keyring
from curve_storage.crypto.encryption import KeyWrapper, WrappedKey
from curve_storage.crypto.keyring import Keyring
from curve_storage.errors import ConfigError, Corruption, FailedPrecondition
from curve_storage.mds import keyring_check
from curve_storage.mds.state import key_activations, key_records
from curve_storage.mds.state.cluster_state import ClusterState
from curve_storage.mds.state.records import EntryRecord
from curve_storage.mds.state.tables import Tables
from curve_storage.telemetry import logs

RELOAD_SECONDS = 2.0

log = logs.get("mds")


class MasterKeys:
    """The master keys from the keyring file, which encrypt (wrap) the data keys of volumes and file systems.

    This holds the keyring as it was last read, and outlives leadership terms.

    Attributes:
        wrapper: Wraps and unwraps data keys. It has no keys until a keyring has been read.
        error: Why the keyring's file is unusable at present, or None. The keys that were read before still unwrap, but
            nothing new is wrapped with them, because they may exist nowhere else.
    """

    def __init__(self) -> None:
        self.wrapper = KeyWrapper(None)
        self.error: ConfigError | None = None
        self._keyring: Keyring | None = None
        self._ever_read: dict[str, KeyWrapper] = {}
        """A wrapper for each master key that this process has read, by fingerprint. They only serve to rewrap."""

    def update(self, loaded: Keyring) -> None:
        """Replace the master keys in use with those of a newly loaded keyring, and clear any earlier load error."""
        if loaded != self._keyring or self.error is not None:
            self.wrapper = KeyWrapper(loaded)
            self._keyring = loaded
            self.error = None
            self._ever_read |= {self.wrapper.fingerprint(name): self.wrapper for name in loaded.keys}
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
        await repeat("keyring", lambda: self.reload(path), interval=RELOAD_SECONDS, pause_first=True, log=log)

    def create_data_key(self, tables: Tables, rng: random.Random, size: int, where: str) -> WrappedKey:
        """Return a new data key of `size` bytes for the object `where`. Raises as `wrap`."""
        return self.wrap(tables, rng.randbytes(size), where)

    def wrap(self, tables: Tables, data_key: bytes, where: str) -> WrappedKey:
        """Encrypt the data key of the new object `where` with the active master key.

        Raises:
            FailedPrecondition: The keyring is absent, unreadable or outdated.
        """
        if self.error is not None:
            raise FailedPrecondition(f"cannot set up encryption: {self.error.what}", where=where, todo=self.error.todo)
        if not self.wrapper.active:
            raise FailedPrecondition(
                "cannot set up encryption: the cluster has no keyring",
                where=where,
                todo="Create one with `curve key generate FILE`. Name its Secret in spec.encryption.secretName of the "
                "CurveCluster, or its file as `encryption_keys` in the configuration of the MDS",
            )
        if problem := self.check_keyring(tables):
            raise FailedPrecondition(f"cannot set up encryption: {problem.what}", where=where, todo=problem.todo)
        return self.wrapper.wrap(data_key)

    def check_keyring(self, tables: Tables) -> FailedPrecondition | None:
        """Return an error with the cause and the remedy if the keyring is outdated, and otherwise None.

        It is outdated if it lacks a master key that is still needed, or if a rotation has replaced its active key.
        """
        if self._keyring is None:
            return None
        needed = [key for _, key in encrypted_volumes(tables)] + [key for _, key in encrypted_filesystems(tables)]
        return keyring_check.find_problem(self._keyring, self.wrapper, tables, needed)

    def is_lost(self, wrapped: WrappedKey) -> bool:
        """Return whether the keyring lacks the master key of a data key, and declares it lost."""
        lost = self._keyring.lost if self._keyring else ()
        return wrapped.fingerprint.hex() in lost and not self.wrapper.find_master(wrapped)

    async def record_activation(self, state: ClusterState) -> None:
        """Record in etcd that the keyring's active key is the last active one, unless it is outdated or unreadable."""
        has_keyring = self.error is None and bool(self.wrapper.active)
        if not has_keyring or self._is_active_key_recorded(state.tables):
            return
        if self.check_keyring(state.tables) is None:
            await key_activations.record(state, self.wrapper.fingerprint(self.wrapper.active))

    def accepted_key(self, tables: Tables) -> str | None:
        """Return the fingerprint of the master key that etcd records as active, or "" if that is unknown.

        It is the only key with which new backups may be encrypted, so "" allows none. Return None if no keyring is
        configured.
        """
        if self._keyring is None and self.error is None:
            return None
        recorded = key_activations.last_active(tables)
        return recorded.pop() if len(recorded) == 1 else ""

    def _is_active_key_recorded(self, tables: Tables) -> bool:
        return key_activations.last_active(tables) == {self.wrapper.fingerprint(self.wrapper.active)}

    def needs_rewrap(self, tables: Tables, wrapped: WrappedKey) -> bool:
        """Return whether a data key should now be wrapped with the active master key instead of its present one."""
        # The active key of an outdated keyring is never recorded, so nothing is wrapped with it.
        return self._can_leave_master_key(wrapped) and self.error is None and self._is_active_key_recorded(tables)

    def _can_leave_master_key(self, wrapped: WrappedKey) -> bool:
        """Return whether a data key has an old master key, and may be unwrapped with it in order to get a new one."""
        if self.is_lost(wrapped):
            # If this process has read the key earlier, it has the only copy, and a restart would lose the data. That
            # is too urgent to wait for an unfinished rotation.
            return wrapped.fingerprint.hex() in self._ever_read
        if wrapped.previous:
            # The unfinished rotation must end first, because `previous` can name only one old key.
            return False
        # A key that was removed from the keyring without being declared lost has no name. It is not used even if this
        # process remembers it: it may have leaked, and its holder could plant a data key of their choice.
        name = self.wrapper.find_master(wrapped)
        return bool(name) and name != self.wrapper.active

    def rewrap(self, wrapped: WrappedKey, where: str) -> WrappedKey | None:
        """Re-encrypt a data key with the active master key, or return None if the data key is damaged.

        The `previous` field of the result identifies the old master key.
        """
        try:
            new = self.wrapper.wrap(self._ever_read[wrapped.fingerprint.hex()].unwrap(wrapped, where))
        except Corruption as error:
            log.error("cannot move a data key to the active master key", error=str(error))
            return None
        # If a rotation is still unfinished, some copysets may have the key from before it, so that one stays named.
        return replace(new, previous=wrapped.previous or wrapped.fingerprint.hex())

    def needed_by(self, wrapped: WrappedKey) -> set[str]:
        """Return the names of the master keys that a data key needs now, or could need after a restore.

        A previous key that the keyring lacks is given by its fingerprint.
        """
        current = {self.wrapper.find_master(wrapped) or wrapped.master}
        if not wrapped.previous:
            return current
        previous = {name for name in self.wrapper.names if self.wrapper.fingerprint(name) == wrapped.previous}
        return current | (previous or {wrapped.previous})


def encrypted_volumes(tables: Tables) -> Iterator[tuple[EntryRecord, WrappedKey]]:
    """Yield the encrypted volumes with their keys, including deleted ones whose data can still be read."""
    for entry in tables.entries.values():
        if entry.data_key is not None and not tables.is_removable(entry):
            yield entry, entry.data_key


def encrypted_filesystems(tables: Tables) -> Iterator[tuple[str, WrappedKey]]:
    """Yield the names and keys of the encrypted file systems, including those that wait to be adopted.

    If a restore finds a file system that the backup lacks, it stores only a *finding* with its ID and key. An
    administrator then *adopts* it by supplying its name and store.
    """
    for record in tables.filesystems.values():
        if record.data_key is not None:
            yield record.name, record.data_key
    for finding in tables.findings.values():
        if finding.key_record:
            yield str(finding.id), key_records.decode(finding.key_record)
