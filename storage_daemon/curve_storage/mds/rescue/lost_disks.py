"""Select the disks that an administrator names, and declare them lost.

A lost disk is retired, and no command undoes that. Every other chunkserver and metaserver stores its ID, and ignores
it from then on. The disk stops permanently as soon as it reaches the MDS or one of its former peers.

A disk is *gone* if all its processes are silent, or it has failed. Its *replacement* is a later disk that has
registered in its place, as happens when it is erased.

Several processes can serve one disk. Each has its own record and ID, and the first one's ID stands for the disk. A
*rescue* lets a copyset that has lost its quorum continue from a surviving replica.
"""

import asyncio
from collections.abc import Iterable, Sequence

import msgspec
from msgspec.structs import replace

from curve_storage.aio.pacing import batches
from curve_storage.aio.tasks import gather_all
from curve_storage.errors import CurveError, FailedPrecondition, NotFound, Unavailable
from curve_storage.mds.context import MdsContext
from curve_storage.mds.copyset_rpc import ATTEMPT_TIMEOUT, MAX_CONCURRENT_CALLS, Transport
from curve_storage.mds.health_checks.reason import describe_server
from curve_storage.mds.state.records import ChunkServerRecord
from curve_storage.mds.view import disks
from curve_storage.mds.view.builder import RETIRED
from curve_storage.untrusted import shell_word
from curve_storage.wire.messages import MessageType

_POLL_SECONDS = 0.25


def _is_gone(context: MdsContext, chunkserver: int) -> bool:
    return disks.is_gone(context.tables, context.monitor, chunkserver, context.clock.monotonic())


def list_gone(context: MdsContext) -> list[ChunkServerRecord]:
    """Return the first process of each disk that is gone and not retired."""
    firsts = (processes[0] for processes in context.tables.disks())
    return [record for record in firsts if record.admin != RETIRED and _is_gone(context, record.id)]


async def select(context: MdsContext, transport: Transport, names: Sequence[str]) -> set[int]:
    """Return the IDs of all processes of the named disks, after checking that they are really gone.

    Raises:
        NotFound: A name matches nothing.
        FailedPrecondition: A named disk works, or another disk still hears from it.
        Unavailable: That cannot be determined at present.
    """
    context.state.check()
    in_use = [each.id for each in context.tables.chunkservers.values() if each.admin != RETIRED]
    # A new leader cannot tell yet which disks are silent.
    while context.monitor.in_grace(in_use, context.clock.monotonic()):
        await asyncio.sleep(_POLL_SECONDS)
    named = {disk for name in names for disk in _match(context, name)}
    selected = named.union(each.id for disk in named for each in context.tables.processes_of(disk))
    # Ask the peers only about the disks that are gone because they are silent. The daemon of a failed disk may still
    # send Raft messages, and a disk that is lost already needs no check.
    silent = {each for each in selected - context.tables.lost if not disks.has_failed(context.monitor, each)}
    silent = {each for each in silent if _is_gone(context, each)}
    await _check_unheard(context, transport, silent)
    return selected


def _match(context: MdsContext, name: str) -> list[int]:
    """Return the disks that `name` stands for and that may be declared lost.

    `name` is an ID, an address, the name of a daemon or the name of a node. Raises NotFound if it matches no disk, and
    FailedPrecondition if all matching disks work.
    """
    tables = context.tables
    if name.isdecimal():
        found = tables.processes_of(int(name))[:1]
        # Metadata from a backup lacks the disks that were added later.
        if not found and _is_reported_member(context, int(name)):
            return [int(name)]
    else:
        firsts = (processes[0] for processes in tables.disks())
        found = [each for each in firsts if name and name in (each.name, each.address, each.server, each.machine)]
        found = [each for each in found if each.lost or each.admin != RETIRED]
    if not found:
        raise NotFound(f"no disk or node matches {name!r}", todo="List the disks: curve chunkserver list")
    gone = [each for each in found if each.lost or _is_gone(context, each.id)]
    if name.isdecimal():
        # A disk that is online can be named only by its ID, and only if its bad replica has cost a copyset its quorum.
        gone = gone or [each for each in found if _has_bad_replica_without_quorum(context, each.id)]
    else:
        # A replacement has the same names as the disk that it replaces. Leave it out, even if it is down at the moment.
        replacements = {new.id for each in gone if (new := disks.find_replacement(tables, each)) is not None}
        gone = [each for each in gone if each.lost or each.id not in replacements]
    if not gone:
        raise FailedPrecondition(
            f"cannot declare {describe_server(found[0])} lost: it is online",
            where=name,
            todo="Name only disks that will never return. To remove one that works: "
            f"curve chunkserver drain {shell_word(found[0].id)}",
        )
    return [each.id for each in gone]


def _has_bad_replica_without_quorum(context: MdsContext, disk: int) -> bool:
    """Return whether a disk has a corrupt or missing replica of a copyset that has too few intact ones for a quorum."""
    tables = context.tables
    now = context.clock.monotonic()
    processes = {each.id for each in tables.processes_of(disk)}
    for key in tables.copysets_on_disk(disk):
        record = tables.copysets[key]
        # `monitor.lost` returns the members whose replica is corrupt or missing. `tables.lost` has those declared lost.
        ruined = context.monitor.lost(record, now)
        intact = set(record.members) - ruined - tables.lost
        if not ruined.isdisjoint(processes) and len(intact) <= len(record.members) // 2:
            return True
    # A restore waits for a leader of each copyset that its backup lacks, before it makes a record of it.
    monitor = context.monitor
    corrupt = {key for each in processes if each in monitor.servers for key in monitor.servers[each].corrupt}
    return tables.restore is not None and any(key not in monitor.leaders for key in corrupt - tables.copysets.keys())


def _is_reported_member(context: MdsContext, member: int) -> bool:
    """Return whether an ID without a record is a member of a copyset, or was in use before a metadata restore."""
    reports = (report for state in context.monitor.servers.values() for report in state.replicas.values())
    if member in context.monitor.used_before_restore:
        return True
    return member in context.tables.copysets_of or any(member in each.voters + each.outgoing for each in reports)


async def _check_unheard(context: MdsContext, transport: Transport, silent: set[int]) -> None:
    """Raise an error if a peer still hears from one of these chunkservers, which is then only cut off from the MDS."""
    tables = context.tables
    keys = {key for member in silent for key in tables.copysets_of.get(member, ())}
    peers = {peer for key in keys for peer in context.monitor.holders.get(key, ()) if not _is_gone(context, peer)}

    async def ask(peer: ChunkServerRecord) -> None:
        try:
            reply = await transport.call(peer.address, MessageType.LIVE_PEERS, b"", ATTEMPT_TIMEOUT)
        except CurveError as error:
            raise Unavailable(
                f"cannot ask {describe_server(peer)} whether it still hears from the disks: {error.what}",
                todo="Retry in a few seconds",
            ) from error
        if heard := silent.intersection(msgspec.msgpack.decode(reply, type=list[int])):
            raise FailedPrecondition(
                f"cannot declare disk {tables.disk_of(min(heard))} lost: {describe_server(peer)} still hears from it",
                todo="It is running, but cannot reach the MDS. Repair its network, or stop it",
            )

    async for batch in batches(sorted(peers), MAX_CONCURRENT_CALLS):
        await gather_all([ask(tables.chunkservers[peer]) for peer in batch])


async def declare_lost(context: MdsContext, members: Iterable[int]) -> None:
    """Durably and permanently declare chunkservers lost, and discard their reports.

    Repeating it permits a rescue of the copysets that have lost their quorum since.
    """
    tables = context.tables
    async with context.topology_lock:
        named = sorted(members)
        new = [each for each in named if each not in tables.lost]
        known = (tables.chunkservers.get(each) or _unknown_disk(context, each) for each in named)
        # Clearing `is_loss_handled` permits rescues again. Without an address, no client is sent to the disk any more.
        records = [replace(each, admin=RETIRED, lost=True, is_loss_handled=False, address="") for each in known]
        await context.state.commit_in_batches(records)
    for member in new:
        if context.monitor.has_reported(member):
            # A full report without any replicas makes the monitor forget those that the disk has reported.
            context.monitor.full_report(member, set(), set(), context.clock.monotonic())
        context.on_event("disk_declared_lost", {"chunkserver": member})


def _unknown_disk(context: MdsContext, member: int) -> ChunkServerRecord:
    """Return a record for a disk of which only the ID is known. Nobody has its secret."""
    secret = f"{context.rng.getrandbits(192):048x}"
    return ChunkServerRecord(id=member, uuid=f"lost-{member}", secret=secret, address="", server="", zone="", pool="")
