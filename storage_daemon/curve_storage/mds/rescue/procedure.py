"""Make the most current survivor of each copyset that has lost its quorum its only voter.

A *rescue* begins when an administrator declares disks lost. A *survivor* is an intact replica on another disk. The MDS
leader calls `run_once` periodically, and sends the result of `orders_for` in its heartbeat replies. Each step follows
from the records in etcd and the chunkservers' reports, so the next leader continues where this one has stopped:

1. Wait until the survivors ignore the lost disks and have no leader, so that their logs are final.
2. Choose one, and store that in `CopysetRecord.rescue`.
3. *Fence* the clients: give the copyset's volumes new epochs, and end the mounts of its file systems. Set `is_fenced`.
4. Order the survivor to take over. It commits those fences first, so that no former client is ever served.
5. When it reports as the leader, repair the volumes (see `volumes`), and remove `rescue` from the record.

The schedulers then add replicas as usual. Other survivors are rebuilt too, because their logs may contradict the chosen
one's. A copyset without a survivor is given up instead; see `topology.lost_copysets`.

There are two kinds of epochs. A volume's epoch fences its former clients. A copyset's epoch numbers its memberships:
the survivor takes over with `rescue.epoch`, so the takeover is complete once `record.epoch` has reached that value.

A *restore* replaces the MDS's metadata with a backup. It needs working copysets, and it overwrites the records of
volumes and mounts that step 3 changes. While a restore is running, step 4 therefore comes before step 3.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence

from msgspec.structs import replace

from curve_storage.aio.pacing import cooperatively
from curve_storage.mds.context import MdsContext
from curve_storage.mds.copyset_rpc import Transport
from curve_storage.mds.rescue import lost_disks
from curve_storage.mds.rescue.filesystems import FilesystemRescue
from curve_storage.mds.rescue.survivors import Assessor, Outcome
from curve_storage.mds.rescue.volumes import VolumeRescue, find_volumes
from curve_storage.mds.state import restore_findings
from curve_storage.mds.state.records import EPOCH_JUMP, CopysetRecord, PendingRescue
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.topology import lost_copysets
from curve_storage.mds.topology.orders import Order, OrderKind
from curve_storage.mds.view.builder import find_suspect_copysets
from curve_storage.wire.messages import ALL_VOLUMES

TERM_JUMP = 1 << 20
"""How far a rescue raises the Raft term, to exceed any that the lost members can reach on their own."""
_MAX_FENCES_PER_REPLY = 20_000


class RescueProcedure:
    """Rescues the copysets that have lost their quorum with the disks that an administrator has declared lost."""

    def __init__(
        self, context: MdsContext, transport: Transport, volumes: VolumeRescue, filesystems: FilesystemRescue
    ) -> None:
        self._context = context
        self._transport = transport
        self._volumes = volumes
        self._filesystems = filesystems
        # The orders that are ready to be sent, each with the decision for which it was built.
        self._orders: dict[CopysetKey, tuple[PendingRescue, Order]] = {}

    async def select_disks(self, names: Sequence[str]) -> set[int]:
        """Return the IDs of the processes of the named disks. Errors are those of `lost_disks.select`."""
        return await lost_disks.select(self._context, self._transport, names)

    async def declare_lost(self, members: Iterable[int]) -> None:
        await lost_disks.declare_lost(self._context, members)

    async def accept(self) -> tuple[list[str], list[str]]:
        """Stop reporting the volumes and the file systems that have been rescued, and return their names."""
        findings = self._context.tables.findings.values()
        if rescued_pools := [each for each in findings if each.kind == restore_findings.POOL_RESCUED]:
            await self._context.state.commit(delete=rescued_pools)
        return await self._volumes.accept(), await self._filesystems.accept()

    def orders_for(self, chunkserver: int) -> list[Order]:
        """Return the orders that make a chunkserver the only voter of the copysets for which it was chosen."""
        orders = []
        fences = 0
        for key, (rescue, order) in self._orders.items():
            if rescue.survivor == chunkserver and self._is_awaiting_takeover(key, rescue):
                orders.append(order)
                fences += len(order.volume_epochs)
                if fences > _MAX_FENCES_PER_REPLY:
                    break
        return orders

    def _is_awaiting_takeover(self, key: CopysetKey, rescue: PendingRescue) -> bool:
        record = self._context.tables.copysets.get(key)
        return record is not None and record.rescue == rescue and record.epoch < rescue.epoch

    async def run_once(self) -> None:
        """Take the steps that are possible now."""
        tables = self._context.tables
        # Steps 1 and 2. A declared loss permits rescues only until it is marked as handled.
        if declared := [each for each in sorted(tables.lost) if not tables.chunkservers[each].is_loss_handled]:
            await self._choose_survivors()
            await self._give_up(find_suspect_copysets(tables, self._context.monitor, self._context.clock.monotonic()))
            if tables.restore is None and not tables.rescuing:
                await self._end_declarations(declared)
        elif tables.restore is not None:
            # The restore waits for these copysets, whose creation may have been interrupted.
            await self._give_up(tables.unestablished)
        # Read this after step 2. If a restore ended during that step, it has not marked the data of the new rescues.
        is_restoring = tables.restore is not None
        if is_restoring:
            # The restore undoes step 3, which must therefore be repeated afterwards.
            await self._set_fenced(self._list_pending(is_fenced=True), is_fenced=False)
        elif unfenced := self._list_pending(is_fenced=False):
            # Step 3.
            await self._volumes.fence(unfenced.keys())
            await self._filesystems.fence(unfenced.keys())
            await self._set_fenced(unfenced, is_fenced=True)
        # Step 4. Only during a restore may a survivor take over before step 3.
        await self._build_orders(self._list_pending(is_fenced=not is_restoring))
        if not is_restoring:
            # Step 5. `repair_all` returns the copysets of the volumes that it could not repair yet.
            await self._finish(await self._volumes.repair_all())

    async def _end_declarations(self, declared: Sequence[int]) -> None:
        """Mark the loss of these chunkservers as handled, if all copysets that have a lost member have a quorum.

        A lost member stays in its copyset until there is a disk to replace it. If another replica is damaged meanwhile,
        the old declaration must not start a rescue or give the copyset up. Only the administrator may decide that.
        """
        context = self._context
        tables = context.tables
        async for key in cooperatively(
            sorted(find_suspect_copysets(tables, context.monitor, context.clock.monotonic()))
        ):
            assessor = Assessor(tables, context.monitor, tables.lost, context.clock.monotonic())
            if (
                key in tables.copysets
                and assessor.is_affected(key)
                and assessor.assess(key).outcome is not Outcome.QUORUM
            ):
                return
        async with context.topology_lock:
            handled = [replace(tables.chunkservers[each], is_loss_handled=True) for each in declared]
            await context.state.commit_in_batches(handled)

    def _list_pending(self, *, is_fenced: bool) -> dict[CopysetKey, PendingRescue]:
        tables = self._context.tables
        rescues = ((key, tables.copysets[key].rescue) for key in sorted(tables.rescuing))
        return {key: rescue for key, rescue in rescues if rescue is not None and rescue.is_fenced == is_fenced}

    async def _choose_survivors(self) -> None:
        context = self._context
        tables = context.tables
        suspects = find_suspect_copysets(tables, context.monitor, context.clock.monotonic())
        # Most runs choose nothing, and need not keep heartbeats waiting for the lock.
        if not (due := [key async for key in cooperatively(sorted(suspects)) if self._choose_survivor(key)]):
            return
        async with context.topology_lock:
            rescues = [(key, self._choose_survivor(key)) async for key in cooperatively(due)]
            chosen = [replace(tables.copysets[key], rescue=rescue) for key, rescue in rescues if rescue is not None]
            await context.state.commit_in_batches(chosen)
        for record in chosen:
            context.on_event("copyset_rescue_started", {"copyset": (record.pool, record.id), "rescue": record.rescue})

    async def _give_up(self, suspects: Collection[CopysetKey]) -> None:
        """Give up those of these copysets that have no survivor."""
        context = self._context
        # After a restore, a disk that has yet to register may have a replica.
        if context.clock.monotonic() - context.monitor.started < context.config.heartbeat.grace:
            return
        if due := [key async for key in cooperatively(sorted(suspects)) if self._has_no_survivor(key)]:
            async with context.topology_lock:
                await lost_copysets.give_up(
                    context, [key async for key in cooperatively(due) if self._has_no_survivor(key)]
                )

    def _has_no_survivor(self, key: CopysetKey) -> bool:
        context = self._context
        assessor = Assessor(context.tables, context.monitor, context.tables.lost, context.clock.monotonic())
        if key not in context.tables.copysets or not assessor.is_affected(key):
            return False
        return assessor.assess(key).outcome is Outcome.NO_SURVIVOR

    def _choose_survivor(self, key: CopysetKey) -> PendingRescue | None:
        """Return the rescue that a copyset needs and can begin now, if any."""
        context = self._context
        if (record := context.tables.copysets.get(key)) is None:
            return None
        assessor = Assessor(context.tables, context.monitor, context.tables.lost, context.clock.monotonic())
        earlier = record.rescue
        # The chosen member may have taken over already, even if it is silent. Only its loss allows another choice.
        if earlier is not None and record.epoch < earlier.epoch and not assessor.is_gone(earlier.survivor, record):
            return None
        if not (assessor.is_affected(key) and assessor.is_settled(key)):
            return None
        assessment = assessor.assess(key)
        if assessment.outcome is not Outcome.SURVIVOR:
            return None
        reports = [context.monitor.servers[holder].replicas[key] for holder in context.monitor.holders[key]]
        epoch = max(record.epoch, earlier.epoch if earlier else 0, *(each.epoch for each in reports))
        term = max(earlier.term if earlier else 0, *(each.term for each in reports))
        return PendingRescue(assessment.survivor, epoch + EPOCH_JUMP, term + TERM_JUMP)

    async def _set_fenced(self, rescues: dict[CopysetKey, PendingRescue], *, is_fenced: bool) -> None:
        await self._store({key: replace(rescue, is_fenced=is_fenced) for key, rescue in rescues.items()})

    async def _store(self, rescues: dict[CopysetKey, PendingRescue | None]) -> None:
        """Replace the rescues in the records of these copysets. Heartbeats may have changed their other fields."""
        if not rescues:
            return
        async with self._context.topology_lock:
            copysets = self._context.tables.copysets
            records: list[CopysetRecord] = [
                replace(copysets[key], rescue=rescue) for key, rescue in rescues.items() if key in copysets
            ]
            await self._context.state.commit_in_batches(records)

    async def _build_orders(self, rescues: dict[CopysetKey, PendingRescue]) -> None:
        context = self._context
        self._orders = {key: each for key, each in self._orders.items() if self._is_awaiting_takeover(key, each[0])}
        new = {key for key in rescues.keys() - self._orders.keys() if self._is_awaiting_takeover(key, rescues[key])}
        epochs: defaultdict[CopysetKey, list[tuple[int, int]]] = defaultdict(list)
        for entry, keys in await find_volumes(context.tables, new):
            for key in keys:
                # During a restore, the volume gets its new epoch only later. It will be at least this one.
                epoch = entry.epoch if rescues[key].is_fenced else context.next_epoch_after_loss(entry.epoch)
                epochs[key].append((entry.id, epoch))
        for key in sorted(new):
            rescue = rescues[key]
            # The backup, and even the survivor, may lack volumes that have chunks in the copyset.
            if not rescue.is_fenced:
                epochs[key].append((ALL_VOLUMES, context.next_epoch_after_loss(0)))
            order = Order(
                OrderKind.RESCUE,
                key,
                rescue.epoch,
                term=rescue.term,
                volume_epochs=tuple(epochs[key]),
                partitions=self._filesystems.list_partitions(key, is_fenced=rescue.is_fenced),
            )
            self._orders[key] = rescue, order

    async def _finish(self, unrepaired: Collection[CopysetKey]) -> None:
        """End the rescues whose survivor has taken over, except those in whose copyset a volume awaits its repair."""
        done = [
            key
            for key, rescue in self._list_pending(is_fenced=True).items()
            if key not in unrepaired and not self._is_awaiting_takeover(key, rescue)
        ]
        await self._store(dict.fromkeys(done))
        for key in done:
            self._context.on_event("copyset_rescued", {"copyset": key})
