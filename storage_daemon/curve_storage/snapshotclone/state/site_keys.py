"""Remember in etcd which master keys the other site of each replication has.

That site reads this cluster's replications and backups, so they are encrypted with a key that it has. The records
outlast a restart, after which a backup may finish before the other site's state has been read again.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Collection

import msgspec

from curve_storage.crypto.keyring import Keyring, find_shared_key
from curve_storage.snapshotclone.state.tasks import TaskTable

_PREFIX = "site-keys/"


class PeerKeys(msgspec.Struct, frozen=True):
    """The master keys of the other site of one replication.

    Attributes:
        fingerprints: Those of all its keys, beginning with the active one.
        in_use: The fingerprint of the key that encrypts its state.
    """

    fingerprints: tuple[str, ...]
    in_use: str


class SiteKeys:
    """The `PeerKeys` of all replications. They are loaded at their first use after this instance has become active."""

    def __init__(self, table: TaskTable) -> None:
        self._table = table
        self._lock = asyncio.Lock()
        self._records: dict[str, PeerKeys] | None = None

    async def note(self, replication: str, keys: PeerKeys | None) -> None:
        """Record the keys of a replication's other site. None means that there is no such site."""
        records = await self._load()
        if records.get(replication) == keys:
            return
        await self._table.write_state(_PREFIX + replication, keys)
        if keys is None:
            records.pop(replication, None)
        else:
            records[replication] = keys

    async def keep_only(self, replications: Collection[str]) -> None:
        """Forget all other replications."""
        for name in sorted((await self._load()).keys() - set(replications)):
            await self.note(name, None)

    async def choose_key(self, keyring: Keyring, replication: str = "") -> str:
        """Return the name of a key that the other site of `replication` has, or that all other sites have."""
        records = await self._load()
        return find_shared_key(
            keyring, [each.fingerprints for name, each in records.items() if replication in ("", name)]
        )

    async def count_uses(self, keyring: Keyring) -> Counter[str]:
        """Return how many replications need each key of the keyring, by its name."""
        uses = Counter[str]()
        for keys in (await self._load()).values():
            own = keyring.fingerprints[find_shared_key(keyring, [keys.fingerprints])]
            # The other site changes to its active key as soon as it learns that this site has it.
            needed = {own, keys.in_use, keys.fingerprints[0]}
            uses.update(name for name, fingerprint in keyring.fingerprints.items() if fingerprint in needed)
        return uses

    async def _load(self) -> dict[str, PeerKeys]:
        async with self._lock:
            if self._records is None:
                stored = await self._table.read_states(_PREFIX, PeerKeys)
                # A damaged record is None. It is written again when the other site's state is next read.
                self._records = {name.removeprefix(_PREFIX): each for name, each in stored.items() if each}
            return self._records
