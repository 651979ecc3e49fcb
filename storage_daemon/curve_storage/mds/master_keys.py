"""The master keys of an MDS, and the records that need them.

Each encrypted volume and file system has a random data key, which is stored only in wrapped form. The MDS unwraps it
for the clients that may use it. A missing master key affects nothing else, so the MDS also starts without its keyring.

To *wrap* a data key is to encrypt it with a master key, and the keyring names the *active* key for that. A key is
identified by its *fingerprint*, because its name can change. When another key becomes active, a *rotation* wraps each
data key again, and then replaces its copies in the copysets. Until that is done, `WrappedKey.previous` names the old
master key, which a restore of the metadata from those copies would need.

Nothing is wrapped while the keyring is *outdated*, because its active key would be discarded when the right keyring is
put back, or may have leaked. A keyring is outdated in two cases:

- It lacks a key that is needed, or the one that was active last. If no copy of that key is left, the administrator
  lists it in `Keyring.lost`. An MDS that has read the key earlier then moves its data keys to the active key.
- Its active key has since been replaced by another.

To detect this, etcd records the order of *activations*: each key that becomes active gets a counter with a value above
all others. After a restore of the metadata, the highest counter has an empty fingerprint, which means that the last
active key is unknown.
"""

from __future__ import annotations

import asyncio
import json
import random
from collections.abc import Iterator
from pathlib import Path

from msgspec.structs import replace

from curve_storage.aio.repeat import repeat
from curve_storage.crypto import keyring
from curve_storage.crypto.encryption import KeyWrapper, WrappedKey
from curve_storage.crypto.keyring import Keyring
from curve_storage.errors import ConfigError, Corruption, FailedPrecondition
from curve_storage.mds.state import key_records
from curve_storage.mds.state.cluster_state import ClusterState
from curve_storage.mds.state.records import EntryRecord
from curve_storage.mds.state.tables import Tables
from curve_storage.telemetry import logs

RELOAD_SECONDS = 2.0
_ACTIVATION = "master-key-"
"""With a key's fingerprint, the name of a counter. The key that became active last has the highest of these."""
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
        """A wrapper for each master key that this process has read, by fingerprint. Only `rewrap` uses them."""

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
        # The fingerprint of each key that the keyring must have, with the words that name it in the message. The last
        # active key is required even if it wraps nothing yet, because a keyring without it must be an older one.
        required = dict.fromkeys(_last_active(tables), "that was active last")
        required |= {key.fingerprint.hex(): repr(key.master) for key in needed}
        absent = required.keys() - {*map(self.wrapper.fingerprint, self.wrapper.names), *self._keyring.lost}
        if not absent:
            return self._check_active_key(tables, self._keyring)
        return FailedPrecondition(
            f"the keyring lacks the key {min(required[each] for each in absent)}, so it is outdated or wrong",
            todo="Add that key again, and do not restart the MDS until then. Only if no copy of the key is left, add "
            f'"lost": {json.dumps(sorted({*absent, *self._keyring.lost}))} to the keyring',
        )

    def _check_active_key(self, tables: Tables, loaded: Keyring) -> FailedPrecondition | None:
        """Return an error if another key, which is not declared lost, became active after the keyring's active one."""
        activations = _activations(tables)
        own = activations.get(self.wrapper.fingerprint(loaded.active))
        # A key without an activation is new. A later activation does not count if it stands for a restore ("").
        if own is None or all(value <= own or key in ("", *loaded.lost) for key, value in activations.items()):
            return None
        return FailedPrecondition(
            f"the keyring is outdated: its active key {loaded.active!r} was replaced by a rotation",
            todo="Make the newest key active again, or add a new one with `curve key generate NEW --from OLD`",
        )

    def is_lost(self, wrapped: WrappedKey) -> bool:
        """Return whether the keyring lacks the master key of a data key, and declares it lost."""
        lost = self._keyring.lost if self._keyring else ()
        return wrapped.fingerprint.hex() in lost and not self.wrapper.find_master(wrapped)

    async def record_activation(self, state: ClusterState) -> None:
        """Record in etcd that the keyring's active key is the last active one, unless it is outdated or unreadable."""
        tables = state.tables
        if self.error is not None or not self.wrapper.active or self._is_recorded(tables) or self.check_keyring(tables):
            return
        await _raise_activation(state, self.wrapper.fingerprint(self.wrapper.active))

    def accepted_key(self, tables: Tables) -> str | None:
        """Return the fingerprint of the master key that etcd records as active, or "" if that is unknown.

        It is the only key with which new backups may be encrypted, so "" allows none. Return None if no keyring is
        configured.
        """
        if self._keyring is None and self.error is None:
            return None
        recorded = _last_active(tables)
        return recorded.pop() if len(recorded) == 1 else ""

    def _is_recorded(self, tables: Tables) -> bool:
        return _last_active(tables) == {self.wrapper.fingerprint(self.wrapper.active)}

    def needs_rewrap(self, tables: Tables, wrapped: WrappedKey) -> bool:
        """Return whether a data key should now be re-encrypted because another master key has become active.

        The new master key must already be recorded in etcd as the active one. The key of an outdated keyring is never
        recorded, because it may be discarded.
        """
        if self.is_lost(wrapped):
            # The key has left the keyring, but this process may have read it earlier. It then exists only in this
            # process's memory, and a restart would lose the data, so this cannot wait for an unfinished rotation.
            is_due = wrapped.fingerprint.hex() in self._ever_read
        else:
            # An unfinished rotation must end first, because `previous` can name only one old key that copies need.
            # `find_master` returns the master key's name, or "" if it was removed without being declared lost. Such a
            # key is not used even if this process remembers it: it may have leaked, and its holder could plant a data
            # key of their choice.
            is_due = not wrapped.previous and self.wrapper.find_master(wrapped) not in ("", self.wrapper.active)
        return is_due and self.error is None and self._is_recorded(tables)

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


def _activations(tables: Tables) -> dict[str, int]:
    """Return the order in which keys became active, by fingerprint. An empty one stands for a restore."""
    counters = tables.counters.items()
    return {name.removeprefix(_ACTIVATION): value for name, value in counters if name.startswith(_ACTIVATION)}


def _latest_activation(tables: Tables) -> int:
    return max(_activations(tables).values(), default=0)


def _last_active(tables: Tables) -> set[str]:
    """Return the fingerprints of the most recently activated master keys.

    There is normally one. There is none in a new or restored cluster, and several if they were activated concurrently.
    """
    latest = _latest_activation(tables)
    return {key for key, value in _activations(tables).items() if key and value == latest}


async def forget_active_key(state: ClusterState) -> None:
    """Record that it is unknown which key was active last, because restored metadata may predate a rotation."""
    if _latest_activation(state.tables):
        await _raise_activation(state, fingerprint="")


async def _raise_activation(state: ClusterState, fingerprint: str) -> None:
    """Raise the counter of a fingerprint above all others."""
    await state.skip(_ACTIVATION + fingerprint, _latest_activation(state.tables) + 1)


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
