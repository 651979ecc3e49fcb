"""Remember in etcd which master keys the other site of each replication has.

That site reads this cluster's replications and backups, so they are encrypted with a key that it has. The records
outlast a restart, after which a backup may finish before the other site's state has been read again.

Each site publishes a *state* in the shared bucket, which lists the *fingerprints* (hashes) of the keys in its keyring.
A site encrypts with its *active* key if the other site has that too, and otherwise with the newest key that both have.
`find_shared_key` makes this choice, and returns the active key if they share none.

A key is *retired* once both sites have it and neither uses it. An old key may have leaked, and an attacker could use it
to forge a state that lists only that key, so that this site would encrypt with it again. A replication therefore never
returns to a retired key. For example, in a rotation from key A to key B:

    This site has   The other has   This site uses   Retired
    A               A               A                none
    B (active), A   A               A                none
    B (active), A   B (active), A   B                A, once the other site's state is encrypted with B
"""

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
        fingerprints: Those of all its keys, beginning with the active one. Empty if it has no state.
        in_use: The fingerprint of the key that encrypts its state.
        retired: The fingerprints of the keys that this replication no longer uses, whatever that state says.
    """

    fingerprints: tuple[str, ...]
    in_use: str
    retired: tuple[str, ...] = ()

    @property
    def usable(self) -> tuple[str, ...]:
        """The fingerprints of its keys that are not retired."""
        return tuple(each for each in self.fingerprints if each not in self.retired)

    def find_needed(self, keyring: Keyring) -> set[str]:
        """Return the fingerprints of the keys that either site uses for the replication."""
        if not self.fingerprints:
            return set()
        own = keyring.fingerprints[find_shared_key(keyring, [self.usable])]
        # The other site changes to its active key as soon as it learns that this site has it.
        return {own, *({self.in_use, self.fingerprints[0]} - set(self.retired))}


class SiteKeys:
    """The `PeerKeys` of all replications. They are loaded at their first use after this instance has become active."""

    def __init__(self, table: TaskTable) -> None:
        self._table = table
        self._lock = asyncio.Lock()
        self._records: dict[str, PeerKeys] | None = None

    async def learn(self, replication: str, keyring: Keyring, fingerprints: tuple[str, ...], in_use: str) -> PeerKeys:
        """Record what the other site's state says about its keys, retire the unused ones, and return the record."""
        previous = (await self._load()).get(replication)
        keys = PeerKeys(fingerprints, in_use, previous.retired if previous else ())
        # This site's active key is not retired here, even if it is not in use yet.
        unused = set(fingerprints) - keys.find_needed(keyring) - {keyring.fingerprints[keyring.active]}
        # Only keys that this site has too can be retired, and they are forgotten when they leave its keyring.
        retired = unused.union(keys.retired).intersection(keyring.fingerprints.values())
        keys = PeerKeys(fingerprints, in_use, tuple(sorted(retired)))
        await self.note(replication, keys if fingerprints or retired else None)
        return keys

    async def note(self, replication: str, keys: PeerKeys | None) -> None:
        """Replace the record of a replication. None deletes it."""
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
        peers = [each for name, each in records.items() if replication in ("", name) and each.fingerprints]
        # A key is excluded only if all these replications have retired it. If some have not, it may be the only key
        # that one of their other sites has.
        retired = {key for key in keyring.fingerprints.values() if all(key in each.retired for each in peers)}
        return find_shared_key(keyring, [set(each.fingerprints) - retired for each in peers])

    async def count_uses(self, keyring: Keyring) -> Counter[str]:
        """Return how many replications need each key of the keyring, by its name."""
        uses = Counter[str]()
        for keys in (await self._load()).values():
            needed = keys.find_needed(keyring)
            uses.update(name for name, fingerprint in keyring.fingerprints.items() if fingerprint in needed)
        return uses

    async def _load(self) -> dict[str, PeerKeys]:
        async with self._lock:
            if self._records is None:
                stored = await self._table.read_states(_PREFIX, PeerKeys)
                # A damaged record is None. It is written again when the other site's state is next read.
                self._records = {name.removeprefix(_PREFIX): each for name, each in stored.items() if each}
            return self._records
