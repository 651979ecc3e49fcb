"""Detect an outdated keyring, such as an old copy of the file. This module performs no I/O.

The keyring has the master keys, which encrypt (*wrap*) the data keys of volumes and file systems. New data keys are
wrapped with its *active* key. That must not happen with an outdated keyring, because its active key would be discarded
when the right keyring is put back, or may have leaked. A keyring is outdated in two cases:

- It lacks a key that wraps a data key, or the one that was active last.
- Another key has become active since its own active key was.

Keys are compared by their fingerprints, because their names can change. A key is ignored if the administrator has
listed it in `Keyring.lost`, which says that no copy of it is left.
"""

from collections.abc import Iterable

from curve_storage.crypto.encryption import KeyWrapper, WrappedKey
from curve_storage.crypto.keyring import Keyring
from curve_storage.errors import FailedPrecondition
from curve_storage.mds.state import key_activations
from curve_storage.mds.state.tables import Tables


def find_problem(
    keyring: Keyring, wrapper: KeyWrapper, tables: Tables, data_keys: Iterable[WrappedKey]
) -> FailedPrecondition | None:
    """Return an error with the cause and the remedy if a keyring is outdated. `wrapper` has the keyring's keys."""
    required = _describe_required_keys(tables, data_keys)
    present = {wrapper.fingerprint(name) for name in wrapper.names}
    if absent := required.keys() - present.union(keyring.lost):
        options = " ".join(f"--lost {each}" for each in sorted(absent))
        return FailedPrecondition(
            f"the keyring lacks the key {min(required[each] for each in absent)}, so it is outdated or wrong",
            todo="Add that key again with `curve key merge`, and do not restart the MDS until then. Only if no copy of "
            f"the key is left, use `curve key rotate` with {options}",
        )
    if key_activations.activated_after(tables, wrapper.fingerprint(keyring.active), ignored=keyring.lost):
        return FailedPrecondition(
            f"the keyring is outdated: its active key {keyring.active!r} was replaced by a rotation",
            todo="Add a new active key with `curve key rotate`",
        )
    return None


def _describe_required_keys(tables: Tables, data_keys: Iterable[WrappedKey]) -> dict[str, str]:
    """Return the fingerprint of each key that the keyring must have, with the words that name it in a message."""
    # The last active key is required even if it wraps nothing yet, because a keyring without it must be an older one.
    last_active = dict.fromkeys(key_activations.last_active(tables), "that was active last")
    return last_active | {key.fingerprint.hex(): repr(key.master) for key in data_keys}
