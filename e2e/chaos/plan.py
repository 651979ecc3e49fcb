"""Derive a fault schedule from a seed. This module performs no I/O and reads no clock.

Processes belong to one of four domains: replicas (chunkservers, their disks and metaservers), metadata (etcd and MDS),
node (volume host, keeper and data processes), and services (snapshotclone and the maintenance worker). Faults in
different domains may overlap. Within a domain, a fault starts only after the previous one has healed. A copyset
therefore loses at most one replica at a time and keeps its quorum, except during total outages, when I/O waits.
"""

import math
import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum


class Domain(StrEnum):
    """A group of processes that suffers at most one fault at a time."""

    REPLICAS = "replicas"
    METADATA = "metadata"
    NODE = "node"
    SERVICES = "services"


class Action(StrEnum):
    """What a fault does to its target."""

    KILL = "kill -9"
    STOP = "SIGSTOP"
    CUT = "partition"
    CUT_INCOMING = "partition, incoming only"
    CUT_OUTGOING = "partition, outgoing only"
    LOSE_PACKETS = "packets lost"
    SLOW_CABLE = "slow network"
    DISK_FULL = "disk full"
    DISK_SLOW = "disk slow"
    DISK_EIO_WRITE = "disk EIO on write"
    DISK_EIO_SYNC = "disk EIO on sync"
    DISK_EIO_READ = "disk EIO on read"
    KILL_ALL = "kill -9 of all"
    KILL_DATA_PROCESS = "kill -9 of data process"
    STOP_DATA_PROCESS = "SIGSTOP of data process"
    KILL_HOST_AND_DATA = "kill -9 of host and data process"
    UPGRADE = "live upgrade"
    EXTEND = "volume extend"


ENDS_PROCESSES = frozenset(
    {
        *(Action.KILL, Action.KILL_ALL, Action.DISK_EIO_WRITE, Action.DISK_EIO_SYNC, Action.DISK_EIO_READ),
        *(Action.KILL_DATA_PROCESS, Action.STOP_DATA_PROCESS, Action.KILL_HOST_AND_DATA, Action.UPGRADE),
    }
)
"""The actions after which a process may have been replaced by a new one."""

_R, _M, _N, _S = (frozenset({each}) for each in (Domain.REPLICAS, Domain.METADATA, Domain.NODE, Domain.SERVICES))


@dataclass(frozen=True)
class FaultKind:
    """A type of fault that the schedule can draw.

    Attributes:
        targets: The name of the group from which one target is chosen.
        shortest: The minimum duration in seconds.
        longest: The maximum duration in seconds.
        settle: The seconds that the schedule allows for recovery.
        share: The relative frequency of this type.
    """

    action: Action
    domains: frozenset[Domain]
    targets: str
    shortest: float
    longest: float
    settle: float = 3.0
    share: int = 1

    @property
    def name(self) -> str:
        return f"{self.action.value}, {self.targets}"


KINDS = (
    FaultKind(Action.KILL, _R, "chunkserver", 0.2, 5, share=4),
    FaultKind(Action.STOP, _R, "chunkserver", 1, 30, share=2),
    FaultKind(Action.CUT, _R, "chunkserver", 1, 20, share=2),
    FaultKind(Action.CUT_INCOMING, _R, "chunkserver", 1, 15),
    FaultKind(Action.CUT_OUTGOING, _R, "chunkserver", 1, 15),
    FaultKind(Action.LOSE_PACKETS, _R, "chunkserver", 2, 15),
    FaultKind(Action.SLOW_CABLE, _R, "chunkserver", 2, 15),
    FaultKind(Action.DISK_FULL, _R, "chunkserver", 2, 15, share=2),
    FaultKind(Action.DISK_FULL, _R, "chunkservers", 2, 10),
    FaultKind(Action.DISK_SLOW, _R, "chunkserver", 2, 15, share=2),
    FaultKind(Action.DISK_EIO_WRITE, _R, "chunkserver", 1, 5, settle=10, share=2),
    FaultKind(Action.DISK_EIO_SYNC, _R, "chunkserver", 1, 5, settle=10, share=2),
    FaultKind(Action.DISK_EIO_READ, _R, "chunkserver", 1, 5, settle=10),
    FaultKind(Action.KILL_ALL, _R, "chunkservers", 0.2, 3, settle=6),
    FaultKind(Action.KILL, _M, "mds", 0.2, 5, share=3),
    FaultKind(Action.STOP, _M, "mds", 1, 30, share=2),
    FaultKind(Action.CUT, _M, "mds", 1, 20),
    FaultKind(Action.CUT_INCOMING, _M, "mds", 1, 15),
    FaultKind(Action.CUT_OUTGOING, _M, "mds", 1, 15),
    FaultKind(Action.KILL, _M, "etcd", 0.2, 5, share=2),
    FaultKind(Action.STOP, _M, "etcd", 1, 15),
    FaultKind(Action.CUT, _M, "etcd", 1, 15),
    FaultKind(Action.KILL_ALL, _M, "metadata", 0.2, 5),
    FaultKind(Action.KILL_ALL, _R | _M, "cluster", 0.2, 3, settle=10),
    FaultKind(Action.KILL_DATA_PROCESS, _N, "volume", 0, 0, share=3),
    FaultKind(Action.STOP_DATA_PROCESS, _N, "volume", 1, 30, share=2),
    FaultKind(Action.KILL, _N, "volumehost", 0.2, 5, share=2),
    FaultKind(Action.STOP, _N, "volumehost", 1, 30),
    FaultKind(Action.KILL_HOST_AND_DATA, _N, "volume", 0.2, 3),
    FaultKind(Action.KILL, _N, "keeper", 0.2, 3, share=2),
    FaultKind(Action.CUT, _N, "node", 1, 15),
    FaultKind(Action.LOSE_PACKETS, _N, "node", 2, 15),
    FaultKind(Action.UPGRADE, _N, "volume", 0, 0, share=3),
    FaultKind(Action.EXTEND, _N, "any volume", 0, 0),
    FaultKind(Action.KILL, _R, "metaserver", 0.2, 5, settle=10, share=3),
    FaultKind(Action.STOP, _R, "metaserver", 1, 30),
    FaultKind(Action.KILL, _S, "service", 0.2, 5, settle=10, share=4),
    FaultKind(Action.STOP, _S, "service", 1, 30),
    FaultKind(Action.CUT, _S, "service", 1, 20),
)


@dataclass(frozen=True)
class Fault:
    """One scheduled fault.

    Attributes:
        number: The position in the schedule, starting at 1.
        at: The start time, in seconds after fault injection begins.
        seconds: The duration.
        strength: The severity from 0 to 1. Its meaning depends on the action.
    """

    number: int
    at: float
    kind: FaultKind
    target: str
    seconds: float
    strength: float

    def __str__(self) -> str:
        lasting = f" for {self.seconds:.1f} s" if self.seconds else ""
        return f"{self.kind.action.value} {self.target}{lasting}"


def create_schedule(
    seed: int,
    seconds: float,
    interval: float,
    targets: Mapping[str, Sequence[str]],
    *,
    extends: int = 10,
    no_kills_after: float = math.inf,
) -> list[Fault]:
    """Return a schedule that lasts `seconds`, with one fault every `interval` seconds on average.

    Fault types are drawn without replacement from a bag that holds each type `share` times, so that all types occur
    early. Durations are shortened to fit the schedule. At most `extends` faults extend a volume. Types whose group is
    not in `targets` are left out, and from the second `no_kills_after` on, so are those that end processes.
    """
    rng = random.Random(seed)
    kinds = [kind for kind in KINDS if kind.targets in targets]
    free_at = {domain: 0.0 for kind in kinds for domain in kind.domains}
    bag: list[FaultKind] = []
    faults: list[Fault] = []
    at = rng.uniform(0.3, 1.0) * interval
    while at < seconds:
        found = next((kind for kind in bag if all(free_at[domain] <= at for domain in kind.domains)), None)
        if found is None:
            # A domain is free, but the bag only has faults for busy domains. Keep those and add a new set.
            if min(free_at.values()) <= at:
                more = [kind for kind in kinds for _ in range(kind.share)]
                rng.shuffle(more)
                bag += more
            else:
                at = min(free_at.values())
            continue
        bag.remove(found)
        if at >= no_kills_after and found.action in ENDS_PROCESSES:
            continue
        if found.action == Action.EXTEND:
            if not extends:
                continue
            extends -= 1
        # Squaring makes short faults more frequent than long ones.
        lasting = found.shortest + (found.longest - found.shortest) * rng.random() ** 2
        lasting = round(min(lasting, max(found.shortest, seconds - at)), 1)
        fault = Fault(
            len(faults) + 1, round(at, 1), found, rng.choice(targets[found.targets]), lasting, round(rng.random(), 3)
        )
        faults.append(fault)
        for domain in found.domains:
            free_at[domain] = at + lasting + found.settle
        at += rng.uniform(0.5, 1.5) * interval
    return faults
