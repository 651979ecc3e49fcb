"""The record of programs' file system calls, and of the outages that permit a mount to fail or lose changes.

Moments come from a counter instead of a clock, so any two events are strictly ordered.
"""

import errno
import math
from dataclasses import dataclass
from typing import Any

from curve_storage.fs.protocol.requests.leases import LEASE_TTL
from tests.simulation.cluster.checker import LinearizabilityError

NEVER = math.inf
LEASE = LEASE_TTL * 2 / 3
"""The length of an outage, in seconds, after which a mount may lose unsent changes.

It is shorter than the lease, because the mount's last command may not have renewed the lease.
"""


@dataclass(eq=False)
class Call:
    """One file system call.

    Attributes:
        mount: The session ID of the mount.
        error: The errno, or 0.
        line: The trace line at which the call ended.
        synced: Whether the call includes an fsync.
    """

    mount: int
    kind: str
    arguments: tuple[Any, ...]
    begun: int
    done: float = NEVER
    error: int = 0
    result: Any = None
    line: int = 0
    synced: bool = False
    time: float = 0.0
    """The simulated time at which the call began, in seconds."""

    @property
    def succeeded(self) -> bool:
        return self.done != NEVER and not self.error

    def __str__(self) -> str:
        end = errno.errorcode[self.error] if self.error else "no answer" if self.done == NEVER else self.result
        return f"{self.kind}{self.arguments} of mount {self.mount} [{self.begun}, {self.done}]: {end}"

    def broken(self, what: str) -> LinearizabilityError:
        return LinearizabilityError(f"{what}: {self}", self.line)


@dataclass(frozen=True)
class Silence:
    """A period in which the metaservers received no command from a mount. It never ends if the node was lost."""

    mount: int
    start: int
    end: float
    seconds: float
    time: float = NEVER
    """The simulated time at which the period began, in seconds."""
    preceded_by: float = 0.0
    """The seconds of the periods directly before this one, which only single commands have interrupted."""


class FileHistory:
    """The fsyncs, unexplained failures and outages of all mounts in a run."""

    def __init__(self, world: Any) -> None:
        self.world = world
        self.silences: list[Silence] = []
        self.syncs: list[Call] = []
        """All fsync calls on files and directories. The argument of each identifies the inode."""
        self.failures: list[Call] = []
        """Calls that failed for a reason that the workload does not explain."""
        self.last_heard: dict[int, int] = {}
        """For each mount, the moment at which its last command took effect."""
        self.lost: dict[int, int] = {}
        """For each lost mount, the moment at which its node was lost."""
        self.local_locks: list[Call] = []
        """The periods for which a mount had taken over the locks of a file. The argument is the inode."""
        self._moment = 0

    def now(self) -> int:
        self._moment += 1
        return self._moment

    def begin(self, mount: int, kind: str, *arguments: Any) -> Call:
        return Call(mount, kind, arguments, self.now(), line=len(self.world.trace), time=self.world.scheduler.time)

    def end(self, call: Call, result: Any = None, error: int = 0) -> None:
        call.done = self.now()
        call.result = result
        call.error = error
        self.world.note("call", str(call))
        call.line = len(self.world.trace)
        self.world.counts["calls"] += 1

    def silent(self, mount: int, seconds: float | None = None) -> list[Silence]:
        """Return a mount's outages of at least `seconds`, or by default those in which it may have lost a lease.

        For a lease, consecutive outages add up, because the command between them need not have renewed it.
        """
        own = [each for each in self.silences if each.mount == mount]
        if seconds is None:
            return [each for each in own if each.preceded_by + each.seconds >= LEASE]
        return [each for each in own if each.seconds >= seconds]

    def unknown_locks(self, call: Call) -> list[tuple[int, float]]:
        """Return the periods in which another mount's outage may have made the file of a call count as locked."""
        return [
            (silence.start, period.done)
            for period in self.local_locks
            if period.mount != call.mount and period.arguments == call.arguments[:1]
            for silence in self.silent(period.mount)
            if period.begun < silence.end and silence.start < period.done
        ]

    def losses(self, call: Call) -> list[Silence]:
        """Return the outages in which the call's effect may have been lost, because no fsync came in between."""
        if call.synced:
            return []
        synced = min(
            (
                each.done
                for each in self.syncs
                if each.mount == call.mount and each.succeeded and each.begun > call.done
            ),
            default=NEVER,
        )
        return [each for each in self.silent(call.mount) if call.begun < each.end <= synced]

    def confirmed_at(self, call: Call, tag: int) -> float:
        """Return the moment at which an fsync of inode `tag` confirmed a call's effect, or NEVER.

        Only the first fsync after the call counts, because a loss is reported only once.
        """
        syncs = [each for each in self.syncs if each.mount == call.mount and each.arguments == (tag,)]
        first = next((each for each in syncs if each.begun > call.done), None)
        if first is None:
            return NEVER
        reporting = [each for each in syncs if each.done > call.begun and each.begun < first.done]
        return first.done if all(each.succeeded for each in reporting) else NEVER

    def excused(self, call: Call) -> bool:
        """Return whether an outage explains the failure: the mount may have lost a lock, lease or unlinked file."""
        return call.error in (errno.EIO, errno.ESTALE) and any(
            each.start < call.done and each.end != NEVER for each in self.silent(call.mount)
        )

    def tells_old_loss(self, call: Call) -> bool:
        """Return whether this is the first close to report changes lost during an earlier outage."""
        since = max((each.end for each in self.silent(call.mount)), default=NEVER)
        same = (call.mount, "close", call.arguments)
        told = any(
            each is not call and (each.mount, each.kind, each.arguments) == same and each.begun > since
            for each in self.failures
        )
        return call.kind == "close" and call.error == errno.EIO and self.excused(call) and not told

    def check(self) -> None:
        """Raise LinearizabilityError if a call failed although no outage explains it."""
        for call in self.failures:
            if not self.excused(call):
                raise call.broken("a call fails without a reason")
