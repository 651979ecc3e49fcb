"""Record in etcd the order in which master keys became active, so that the MDS can recognize an outdated keyring.

Each key that becomes active gets a counter record, which is named after the key's fingerprint. Its value, the key's
*position*, is above those of all others. A restore of the metadata adds a position without a key, because the backup
may predate a change of the active key. For example:

    Event                Positions                  Active last
    Key a is activated   a: 1                       a
    Key b is activated   a: 1, b: 2                 b
    A restore            a: 1, b: 2, (restore): 3   unknown
"""

from collections.abc import Collection

from curve_storage.mds.state.cluster_state import ClusterState
from curve_storage.mds.state.tables import Tables

_COUNTER_PREFIX = "master-key-"
_RESTORE = ""
"""Takes the place of a fingerprint in the position of a restore."""


def last_active(tables: Tables) -> set[str]:
    """Return the fingerprints of the keys that became active last.

    There is normally one. There is none in a new or restored cluster, and several if they were activated concurrently.
    """
    highest = _highest_position(tables)
    return {key for key, position in _positions(tables).items() if position == highest} - {_RESTORE}


def activated_after(tables: Tables, fingerprint: str, *, ignored: Collection[str]) -> set[str]:
    """Return the keys that became active after this one, except the `ignored`. There is none after a new key."""
    positions = _positions(tables)
    if fingerprint not in positions:
        return set()
    return {key for key, position in positions.items() if position > positions[fingerprint]} - {_RESTORE, *ignored}


async def record(state: ClusterState, fingerprint: str) -> None:
    """Record that a key has become active."""
    # `skip` raises a counter to at least this value, and stores it in etcd.
    await state.skip(_COUNTER_PREFIX + fingerprint, _highest_position(state.tables) + 1)


async def forget_active_key(state: ClusterState) -> None:
    """Record that it is unknown which key was active last, because the metadata has been restored."""
    if _highest_position(state.tables):
        await record(state, _RESTORE)


def _positions(tables: Tables) -> dict[str, int]:
    counters = tables.counters.items()
    return {name.removeprefix(_COUNTER_PREFIX): value for name, value in counters if name.startswith(_COUNTER_PREFIX)}


def _highest_position(tables: Tables) -> int:
    return max(_positions(tables).values(), default=0)
