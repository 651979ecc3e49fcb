"""The data types of the etcd client: keys, leases, and the conditions and results of transactions."""

from dataclasses import dataclass
from typing import Literal

ROLLED_BACK_KEY = b"rolled-back"
"""A key that says that etcd may have lost its latest changes, because it was restarted from a minority of its members.

The operator sets it before any MDS can reach that etcd. The next MDS leader begins a restore, and deletes the key.
"""


@dataclass(frozen=True, slots=True)
class KeyValue:
    """A key with its value and etcd's revision metadata."""

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int


@dataclass(frozen=True, slots=True)
class EtcdLease:
    """An etcd lease. `ttl` is the granted duration in seconds, which may be longer than requested."""

    id: int
    ttl: float


@dataclass(frozen=True, slots=True)
class Compare:
    """A condition of a transaction, e.g. `Compare.created(key, revision)`."""

    key: bytes
    target: Literal["create", "mod", "version", "value"]
    operator: Literal["=", "!=", ">", "<"]
    operand: int | bytes

    @classmethod
    def absent(cls, key: bytes) -> Compare:
        return cls(key, "version", "=", 0)

    @classmethod
    def created(cls, key: bytes, revision: int) -> Compare:
        return cls(key, "create", "=", revision)

    @classmethod
    def equals(cls, key: bytes, value: bytes) -> Compare:
        return cls(key, "value", "=", value)


@dataclass(frozen=True, slots=True)
class TxnResult:
    """The result of a transaction. If a compare failed, `found` holds the keys of `otherwise_get`, in order."""

    succeeded: bool
    revision: int
    found: list[KeyValue | None]
