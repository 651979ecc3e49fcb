"""Execute each command of a mount exactly once.

A command may arrive twice, arrive late, or be sent again by the mount's next data process after a crash or an upgrade.
Each process numbers its commands and reports the lowest number whose reply it may still need. Replies are cached until
then, and a command with a lower number is rejected as a delayed duplicate.

A new process does not know its predecessor's numbers, but the kernel resends unanswered FUSE requests with their
original IDs. Replies are therefore cached by that request ID. The replies to earlier processes are kept until the
current process reports that no such request remains (`RequestHeader.settled`).

A *session* is the record that a partition keeps for one mount or maintenance process. The *generation* numbers the
mount's data processes, and a command from a newer one fences all earlier ones. The *partition's clock* counts
milliseconds, and only commands advance it. A *lease* lets a mount change inodes locally, and send the changes later
from its *journal*. A *lease conflict* is the reply to a command that must be retried because a lease is in its way.

Sessions also record how long a mount has been out of contact, which of its objects it may still commit, and when it
last reported its open files. Garbage collection and the search for orphaned objects rely on the last two.

A mount uploads data as objects first, and then *commits* them with a command that adds them to a file. Until the
upload, the data is a *staged write* on the node's disk. The *store table* lists the file system's object stores.

A mount that has been out of contact for longer than its `limit` is *overdue*. It must drop its staged writes and
journals, so that no write takes effect more than that time after the mount lost contact.
"""

from typing import Final

import msgspec

from curve_storage.errors import Aborted, CurveError, Fenced
from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.metadata.state import PartitionState
from curve_storage.fs.protocol.model import MAX_INT64, OBJECT_COUNTER_BITS
from curve_storage.fs.protocol.requests.base import RequestHeader, encode
from curve_storage.fs.protocol.requests.codec import Command
from curve_storage.fs.protocol.requests.sessions import SESSION_TTL, RenewSession


class CachedReply(msgspec.Struct, array_like=True):
    """An encoded reply, with the process generation and sequence number of the command that produced it."""

    generation: int
    number: int
    reply: bytes


class MountSession(msgspec.Struct, array_like=True):
    """The state that a partition keeps for one mount.

    Attributes:
        generation: The generation of the newest data process that has sent a command.
        low: The lowest sequence number whose reply that process may still need.
        last_seen: The time of the mount's last command, on the partition's clock.
        replies: The cached replies by request ID. Lease conflicts, and replies to commands without such an ID, are
            cached by sequence number instead (see `_number_key`).
        ended: Whether the mount has ended. The record is kept so that no delayed command takes effect.
        journals: The number of applied journal entries for each lease. It is kept until the mount releases the lease,
            even if the lease has expired.
    """

    generation: int = 0
    low: int = 0
    last_seen: int = 0
    replies: dict[int, CachedReply] = {}
    ended: bool = False
    journals: dict[int, int] = {}
    limit: int = 0
    """Milliseconds without contact after which the mount is overdue; 0 means never."""
    overdue: bool = False
    """Whether the mount was out of contact for longer than `limit`.

    Its writes fail with ETIME until it reports that it has given up its staged writes, which are too old to apply.
    """
    last_late_lease: int = 0
    """The journals of leases with IDs up to this one are too old, and are always rejected."""
    oldest_generation: int = 0
    """The oldest data process whose objects may still be committed. The journals of earlier ones are finished."""
    oldest_object: int = 0
    """The lowest object number that may still be committed, as last reported by the session."""
    is_maintenance: bool = False
    """Whether the session belongs to a maintenance worker or command, instead of to a mount."""

    def may_commit(self, object_number: int) -> bool:
        """Return whether an object that this session has uploaded can still become part of a file."""
        # The high bits of an object number are the generation of the process that uploaded the object.
        return not self.ended and object_number >= max(
            self.oldest_object, self.oldest_generation << OBJECT_COUNTER_BITS
        )

    def check_silence(self, state: PartitionState, command: Command) -> bool:
        """Mark the mount as overdue if it has been out of contact for too long, and return whether it has.

        Call this before `on_command`. The partition's clock advances only while commands arrive, so an outage of the
        whole cluster does not count.
        """
        # The command that first sets the limit is not measured against it.
        had_limit = self.limit > 0
        if isinstance(command, RenewSession) and command.limit:
            self.limit = command.limit
        silent = had_limit and state.clock - self.last_seen > self.limit
        if silent:
            self.overdue = True
            # Lease IDs only increase, so this covers every lease that the mount had before its silence.
            self.last_late_lease = state.last_lease_id
        return silent

    def rejection(self, header: RequestHeader) -> CurveError | None:
        """Return an error if the command is from a fenced process or is a delayed duplicate, otherwise None."""
        where = f"mount {header.session:x}"
        if header.generation < self.generation or self.ended:
            return Fenced("the mount has ended, or a newer data process has taken it over", where=where)
        if header.generation == self.generation and header.number < self.low:
            return Aborted("rejected a delayed duplicate of a command that was already answered", where=where)
        return None

    def on_command(self, header: RequestHeader, clock: int) -> bytes | None:
        """Record a command's arrival, prune the reply cache, and return the cached reply if it is a duplicate.

        A reply is cached under one of two keys, so both are tried:

            Key              Holds                                        Answers
            sequence number  a lease conflict, or a reply to a command    only this same attempt
                             without a request ID
            request ID       any other cached reply                       any attempt, even by a later process
        """
        self._record_arrival(header, clock)
        # Look the command up first, because pruning may remove its reply.
        same_number = self._find_by_number(header)
        same_request = self.replies.get(header.request_id) if header.request_id else None
        self.replies = {key: each for key, each in self.replies.items() if self._is_needed(key, each, header)}
        if same_number is not None:
            return same_number.reply
        if same_request is not None:
            # The reply may be to an earlier process. Store it as one to this process, so that it is kept for this one.
            self.cache_reply(header, same_request.reply)
            return same_request.reply
        return None

    def _record_arrival(self, header: RequestHeader, clock: int) -> None:
        # `rejection` has ruled out older generations. A newer one restarts the numbering, so `low` may fall.
        self.low = max(self.low, header.low) if header.generation == self.generation else header.low
        self.generation = header.generation
        self.last_seen = clock

    def _find_by_number(self, header: RequestHeader) -> CachedReply | None:
        """Return the reply that is cached under a command's sequence number, if it was for the same process."""
        cached = self.replies.get(_number_key(header))
        return cached if cached is not None and cached.generation == header.generation else None

    def _is_needed(self, key: int, cached: CachedReply, header: RequestHeader) -> bool:
        """Return whether the data process that sent `header` may still ask for a cached reply."""
        if cached.generation == header.generation:
            return cached.number >= self.low
        # A reply to an earlier process can be asked for only by its request ID. The other keys are negative.
        has_request_id = key > 0
        return has_request_id and not header.settled

    def cache_reply(self, header: RequestHeader, reply: bytes) -> None:
        key = header.request_id or _number_key(header)
        self.replies[key] = CachedReply(header.generation, header.number, reply)

    def cache_conflict(self, header: RequestHeader, reply: bytes) -> None:
        """Cache a lease conflict under the command's sequence number only.

        The client retries with a new number and the same request ID. The retry must run, but a duplicate of this
        attempt must not.
        """
        self.cache_reply(header._replace(request_id=0), reply)


class OpenSession(msgspec.Struct, array_like=True):
    """An entry in the list of sessions that have not ended. Times are on the partition's clock.

    Attributes:
        last_report: When the mount last finished reporting its open, unlinked files.
        reported_until: The time of the report before that. A report takes time, and may miss a file that is unlinked
            meanwhile. But the last one began after this time, so it has covered all files that were unlinked earlier.
        stores_version: The version of the store table that the session has acknowledged.
        exclusive_directories: The directories to which the mount has exclusive access. See `ops.exclusive_access`.
        node: The name of the mount's node, if it has acquired such access.
    """

    last_report: int
    reported_until: int
    stores_version: int = 0
    exclusive_directories: list[int] = []
    node: bytes = b""


_decode_open: Final = msgspec.msgpack.Decoder(OpenSession).decode
decode: Final = msgspec.msgpack.Decoder(MountSession).decode


def _number_key(header: RequestHeader) -> int:
    """Return the key in `MountSession.replies` for a sequence number. It is negated to tell it from a request ID."""
    return -header.number


def load(partition: Partition, session: int) -> MountSession:
    """Return the stored session, or a new one if the mount is unknown."""
    found = partition.get(keys.key(keys.SESSION, session))
    return MountSession() if found is None else decode(found)


def store(partition: Partition, session_id: int, session: MountSession) -> None:
    partition.put(keys.key(keys.SESSION, session_id), encode(session))


def is_alive(partition: Partition, session_id: int) -> bool:
    """Return whether a session has not ended and has sent a command within SESSION_TTL."""
    session = load(partition, session_id)
    return not session.ended and partition.state.clock - session.last_seen <= SESSION_TTL * 1000


def load_open(partition: Partition, session_id: int) -> OpenSession | None:
    """Return a session's entry in the list of open sessions, or None if it has not registered or has ended."""
    found = partition.get(keys.key(keys.OPEN_SESSION, session_id))
    return None if found is None else _decode_open(found)


def store_open(partition: Partition, session_id: int, entry: OpenSession) -> None:
    partition.put(keys.key(keys.OPEN_SESSION, session_id), encode(entry))


def register_mount(partition: Partition, session_id: int, renewal: RenewSession) -> None:
    """Add a mount to the list of open sessions, or update its entry."""
    now = partition.state.clock
    entry = load_open(partition, session_id) or OpenSession(now, now)
    entry.stores_version = renewal.stores_version
    if renewal.open_files_reported:
        entry.reported_until = entry.last_report
        entry.last_report = now
    store_open(partition, session_id, entry)


def register_maintenance(partition: Partition, session_id: int, stores_version: int) -> None:
    """Add a maintenance session, which never has open files, to the list of open sessions."""
    store_open(partition, session_id, OpenSession(MAX_INT64, MAX_INT64, stores_version))


def is_open(partition: Partition, session_id: int) -> bool:
    """Return whether a session has registered and has not ended."""
    return partition.get(keys.key(keys.OPEN_SESSION, session_id)) is not None


def list_open(partition: Partition) -> dict[int, OpenSession]:
    """Return the sessions that have not ended, by their IDs."""
    return {keys.first_number(key): _decode_open(value) for key, value in partition.scan_prefix(keys.OPEN_SESSION)}


def list_mounts(partition: Partition) -> list[int]:
    """Return the IDs of the open sessions that belong to mounts."""
    # `register_maintenance` marks the other sessions with the time MAX_INT64.
    return [session for session, entry in list_open(partition).items() if entry.last_report != MAX_INT64]
