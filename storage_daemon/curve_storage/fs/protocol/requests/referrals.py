"""Requests for the names in the root directory that belong to another partition.

Partition 0 holds the root directory and its *referrals*. A name is first referred there (`AddReferral`), and then
accepted by the other partition (`AcceptName`). It is removed in reverse order (`RevokeName`, `RemoveReferral`).
`RevokeName` goes to the other partition, and `RemoveReferral` to partition 0. Wherever a client crashes, a quota
directory in another partition thus has its referral, and no name exists twice.

A referral is an entry that sends clients to the other partition. Its *ticket* is higher than that of all earlier ones.

`when_full` says whether a command runs or must be retried while a metaserver's disk is full. The commands need an
administrator's token. The `QueryTraits` here say that any mount may send the queries, and that nothing caches a reply.
"""

from curve_storage.fs.protocol.model import DirEntry, Number, Time
from curve_storage.fs.protocol.requests.base import BaseCommand, BaseQuery, PartitionNumber, Reply
from curve_storage.fs.protocol.requests.directories import EntryReply
from curve_storage.fs.protocol.requests.traits import (
    QueryTraits,
    WhenFull,
    administrator_traits,
)


class ReferralsReply(Reply):
    """One page of the root directory's referrals with their names. An empty page marks the end."""

    referrals: list[tuple[bytes, DirEntry]] = []


class ChoiceReply(Reply):
    """The number of the partition for a new quota directory."""

    partition: int = 0


class AddReferral(BaseCommand[EntryReply], tag=130):
    """Refer a name in the root directory to another partition, unless the name exists. Reply with its entry."""

    name: bytes
    partition: PartitionNumber
    time: Time

    traits = administrator_traits(when_full=WhenFull.WAIT)


class AcceptName(BaseCommand[Reply], tag=131):
    """Allow a partition to give a quota directory a name that the root directory refers to that partition.

    Fails with ESTALE if the ticket may have been revoked. The partition remembers only the highest revoked ticket of
    all names, so it refuses every new one up to that, even a valid one. The client then frees the name and retries.
    """

    name: bytes
    ticket: Number

    traits = administrator_traits(when_full=WhenFull.RUN)


class RevokeName(BaseCommand[Reply], tag=132):
    """Withdraw a partition's right to a name in the root directory, so that the name's referral can be removed.

    A delayed `AcceptName` with the same ticket then fails. Fails with EEXIST if a quota directory has the name.
    """

    name: bytes
    ticket: Number

    traits = administrator_traits(when_full=WhenFull.RUN)


class RemoveReferral(BaseCommand[Reply], tag=133):
    """Remove the root entry that refers a name to another partition, after that partition has given up the name.

    Nothing happens unless the entry still exists and has this ticket.
    """

    name: bytes
    ticket: Number
    time: Time

    traits = administrator_traits(when_full=WhenFull.RUN)


class ListReferrals(BaseQuery[ReferralsReply], tag=141):
    """Return one page of the root entries that refer to a given partition, starting after the position `after`."""

    partition: PartitionNumber
    after: Number = 0

    traits = QueryTraits(privileged=False, local_copy=False, read_cache=False, kernel_caches=False)


class ChoosePartition(BaseQuery[ChoiceReply], tag=142):
    """Ask partition 0 which of these partitions `CreateQuotaDirectory` would choose."""

    candidates: list[PartitionNumber]

    traits = QueryTraits(privileged=False, local_copy=False, read_cache=False, kernel_caches=False)
