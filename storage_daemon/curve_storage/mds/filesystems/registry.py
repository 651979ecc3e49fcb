"""The records of file systems: their partitions, their object store and who may mount them.

The MDS never contacts an object store and never modifies a partition. The client that creates or deletes a file system
does that work between two calls to this module (see `fs.admin.lifecycle`). The recorded status lets any client resume
after a crash.

To *publish* a file system to a node is to allow that node to mount it. A *key record* is the file system's data key,
wrapped with a master key (`state.key_records`). Partition 0 stores a copy, so that the key survives a loss of etcd.

`record.store` is the file system's first object store, in which the names of its objects begin with `record.prefix`.
Stores that were added later are listed in the *store table*, of which the MDS has only a copy. The last
`record.pending_partitions` of its partitions are reserved: they have a copyset, but a client may still have to
*format* them, that is, create their initial state on the metaservers.

A restore of the metadata gives a file system that was created after the backup only a *finding*, a notice for the
administrator. It gets its record when `adopt` supplies its name and store.
"""

import asyncio
import re
from collections import Counter
from collections.abc import Collection, Mapping
from contextlib import ExitStack
from typing import Final

from msgspec.structs import replace

from curve_storage.crypto.encryption import WrappedKey
from curve_storage.crypto.keyring import KEY_BYTES
from curve_storage.errors import (
    AlreadyExists,
    FailedPrecondition,
    InUse,
    InvalidArgument,
    NotFound,
    Unavailable,
)
from curve_storage.fs.protocol.model import MAX_PARTITIONS
from curve_storage.fs.protocol.requests.base import SCOPE
from curve_storage.fs.protocol.store_table import StorePhase, StoreTable
from curve_storage.mds.context import MdsContext
from curve_storage.mds.filesystems import placement
from curve_storage.mds.health_checks.reason import join_truncated
from curve_storage.mds.state import key_records, restore_findings
from curve_storage.mds.state.records import META, FilesystemRecord, FindingRecord, MountRecord
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.view.builder import LazyCopysetViews
from curve_storage.mds.view.open_pools import OpenPools
from curve_storage.model.pool_names import DEFAULT_META_POOL
from curve_storage.objectstore import location
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.untrusted import shell_word
from curve_storage.wire.token import scope

_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}", re.ASCII)


class FilesystemRegistry:
    """Creates, deletes and publishes file system records.

    Attributes:
        lock: Held for every change of a file system or of one of its mounts.
    """

    def __init__(self, context: MdsContext, pools: OpenPools) -> None:
        self._context = context
        self._pools = pools
        self.lock = asyncio.Lock()

    def find(self, name: str) -> FilesystemRecord:
        """Return the file system with this name, or raise NotFound."""
        found = self._find_by_name(name)
        if found is None:
            raise NotFound("there is no such file system", where=name, todo="See `curve fs list`")
        return found

    def _find_by_name(self, name: str) -> FilesystemRecord | None:
        return next((each for each in self._context.tables.filesystems.values() if each.name == name), None)

    def find_ready(self, name: str) -> FilesystemRecord:
        """Return a file system that is ready for use.

        Raises:
            NotFound: It does not exist.
            FailedPrecondition: It is being created or deleted.
        """
        found = self.find(name)
        if found.status != pb.FILESYSTEM_STATUS_READY:
            raise _unfinished_error(found)
        return found

    def mounts(self, filesystem: int) -> list[MountRecord]:
        return [each for each in self._context.tables.mounts.values() if each.filesystem == filesystem]

    def token(self, filesystem: int, mount: MountRecord | None = None) -> bytes:
        """Sign an access token for a mount, or for an administrator if `mount` is None.

        The token's epoch field holds the mount ID, which restricts the token to that mount's session.
        """
        context = self._context
        epoch = 0 if mount is None else mount.id
        rights = "r" if mount is not None and mount.read_only else "rw"
        expires = context.clock.wall() + context.config.token_ttl
        return context.signer.sign(scope(SCOPE, filesystem), epoch=epoch, rights=rights, expires=expires)

    async def create(
        self, name: str, store: str, options: Mapping[str, str], pool: str, partitions: int = 1,
        *, encrypted: bool = False, key_record: bytes = b"",
    ) -> FilesystemRecord:  # fmt: skip
        """Begin creating a file system, or return the existing one with the same name, object store and encryption.

        An encrypted file system gets the data key in `key_record`, or else a new one.

        Raises:
            InvalidArgument: The name, the object store or the number of partitions is not valid.
            AlreadyExists: The name is in use with a different object store or encryption.
            FailedPrecondition: The name is being deleted, there is no metaserver pool, or a master key is missing.
        """
        context = self._context
        _check_name(name)
        store = store or context.config.file_store
        if not store:
            raise InvalidArgument(
                "cannot create the file system: no object store is specified",
                where=name,
                todo="Specify one with --store",
            )
        location.check(store)
        async with self.lock:
            record = self._find_by_name(name)
            if record is None:
                data_key = self._new_data_key(name, key_record) if encrypted else None
                record = await self._new_record(name, store, pool or DEFAULT_META_POOL, partitions, data_key)
            else:
                self._check_matches(record, store, encrypted=encrypted, key_record=key_record)
                if record.status == pb.FILESYSTEM_STATUS_READY:
                    return record
            # A repeated creation keeps the unfinished record, but may correct the options of the store.
            record = replace(record, store_options=dict(options))
            with self._allocating_in(record.partitions):
                await context.state.commit(record)
            return record

    async def _new_record(
        self, name: str, store: str, pool: str, partitions: int, data_key: WrappedKey | None
    ) -> FilesystemRecord:
        """Choose the copysets, the ID and the object prefix of a new file system. The caller stores the record."""
        context = self._context
        copysets = self._place_partitions(pool, (), partitions)
        with self._allocating_in(copysets):
            # IDs start from the wall time in seconds, so that none is issued again after a loss of metadata.
            filesystem_id = await context.state.reserve("filesystem", batch=1, floor=context.wall_seconds())
        return FilesystemRecord(
            id=filesystem_id,
            name=name,
            store=store,
            prefix=f"{name}-{context.rng.getrandbits(64):016x}",
            partitions=copysets,
            created_ms=context.now_ms(),
            data_key=data_key,
        )

    def _check_matches(self, known: FilesystemRecord, store: str, *, encrypted: bool, key_record: bytes) -> None:
        """Raise an error unless a request to create a file system may be answered with an existing one."""
        if known.status == pb.FILESYSTEM_STATUS_DELETING:
            raise _unfinished_error(known)
        if known.store != store:
            raise AlreadyExists(
                f"the file system already exists with the object store {known.store}",
                where=known.name,
                todo="Choose another name",
            )
        if not self._has_encryption(known, encrypted, key_record):
            raise AlreadyExists(
                "the file system already exists with a different encryption, which cannot be changed",
                where=known.name,
                todo="Choose another name",
            )

    def _new_data_key(self, name: str, key_record: bytes) -> WrappedKey:
        keys = self._context.master_keys
        tables = self._context.tables
        if not key_record:
            return keys.create_data_key(tables, self._context.rng, KEY_BYTES, name)
        return keys.wrap(tables, keys.wrapper.unwrap(key_records.decode(key_record), name), name)

    def _has_encryption(self, record: FilesystemRecord, encrypted: bool, key_record: bytes) -> bool:
        """Return whether an existing file system has the requested encryption and, if one is given, data key."""
        if record.data_key is None or not key_record:
            return encrypted == (record.data_key is not None)
        unwrap = self._context.master_keys.wrapper.unwrap
        return unwrap(key_records.decode(key_record), record.name) == self.data_key_of(record)

    def data_key_of(self, record: FilesystemRecord) -> bytes:
        """Return the secret key of a file system's data, or nothing if it is not encrypted. May raise WrongKey."""
        return self._context.master_keys.wrapper.unwrap(record.data_key, record.name) if record.data_key else b""

    async def rewrap_data_key(self, filesystem_id: int) -> None:
        """Re-encrypt a file system's data key with the active master key, if a key rotation requires that.

        The old master key is still needed until `confirm_key_record` finishes the rotation.
        """
        context = self._context
        keys = self._context.master_keys
        async with self.lock:
            record = context.tables.filesystems.get(filesystem_id)
            if record is None or (key := record.data_key) is None:
                return
            if keys.needs_rewrap(context.tables, key) and (new := keys.rewrap(key, record.name)):
                # The version must also exceed those that a restore of etcd has forgotten.
                version = context.next_version(record.key_version)
                await context.state.commit(replace(record, data_key=new, key_version=version))

    async def confirm_key_record(self, filesystem_id: int, key_record: bytes) -> None:
        """Finish a file system's key rotation, once its metadata partition 0 has stored the re-encrypted data key.

        `key_record` is what the partition has stored. Nothing changes unless it is the current key record.
        """
        async with self.lock:
            record = self._context.tables.filesystems.get(filesystem_id)
            if record is None or (key := record.data_key) is None:
                return
            # `previous` names the old master key for as long as partition 0 may have a copy that needs it.
            if key.previous and key_record == key_records.encode(record):
                await self._context.state.commit(replace(record, data_key=replace(key, previous="")))
                self._context.on_event("data_key_rewrapped", {"filesystem": record.name, "master_key": key.master})

    async def adopt(
        self, filesystem_id: int, name: str, store: str, prefix: str, options: Mapping[str, str], *, trial: bool
    ) -> FilesystemRecord:
        """Register a file system that a metadata restore has found on the metaservers but that was not in the backup.

        With `trial`, the new record is returned but not stored. The client uses it to check that `store` and `prefix`
        lead to the file system's objects.

        Raises:
            NotFound: The restore found no file system with this ID.
            AlreadyExists: Another file system has this name.
            FailedPrecondition: The file system is encrypted, and the restore has not found its key.
            InvalidArgument: The name or the object store is not valid.
        """
        context = self._context
        store = store or context.config.file_store
        location.check(store)
        _check_name(name)
        async with self.lock:
            if (known := self._find_by_name(name)) is not None:
                if known.id != filesystem_id:
                    raise AlreadyExists(
                        "another file system has this name",
                        where=name,
                        todo=f"Delete that one first: curve fs delete {shell_word(name)}",
                    )
                return known
            found = context.tables.findings.get((restore_findings.FILESYSTEM, filesystem_id))
            if found is None:
                raise NotFound(
                    "the restore found no file system with this ID",
                    where=str(filesystem_id),
                    todo="See `curve metadata status`",
                )
            if found.lacks_key:
                raise FailedPrecondition(
                    "cannot adopt the file system: it is encrypted, and the restore has not found its key",
                    where=str(filesystem_id),
                    todo="Restore a metadata backup that has the file system, or give it up: "
                    f"curve metadata accept {shell_word(filesystem_id)}",
                )
            record = FilesystemRecord(
                id=filesystem_id, name=name, store=store, prefix=prefix, partitions=found.partitions,
                store_options=dict(options), status=pb.FILESYSTEM_STATUS_READY, created_ms=context.now_ms(),
                store_table=found.store_table, ended_mounts=found.ended_mounts,
            )  # fmt: skip
            record = self._with_earlier_losses(key_records.merge(record, found.key_record), found)
            if not trial:
                await context.state.commit(record, delete=[found])
            return record

    def _with_earlier_losses(self, record: FilesystemRecord, found: FindingRecord) -> FilesystemRecord:
        """Return an adopted file system's record, with the fields that a rescue could not set while it had none.

        In a *rescue*, disks are declared lost (`tables.lost`), and copysets continue from replicas that may lack
        writes. A new `history` makes the nodes discard their disk caches. A nonzero `rescued_ms` has the file system
        reported as rescued until an administrator accepts that.
        """
        context = self._context
        if not context.tables.lost:
            return record
        is_rescued = restore_findings.may_have_been_rescued(context.tables, found)
        rescued_ms = max(1, context.now_ms()) if is_rescued else 0
        return replace(record, history=context.rng.getrandbits(63), rescued_ms=rescued_ms)

    async def reserve_partitions(self, filesystem_id: int, count: int) -> FilesystemRecord:
        """Choose the copysets for further partitions, up to a total of `count`. Clients do not use them yet.

        Raises NotFound, InvalidArgument, or FailedPrecondition if the file system is being created or deleted.
        """
        async with self.lock:
            record = self._get_ready(filesystem_id)
            # The new partitions go to the pool of partition 0.
            pool_id, _copyset_id = record.partitions[0]
            pool = self._context.tables.pools[pool_id].name
            copysets = self._place_partitions(pool, record.partitions, count)
            if added := len(copysets) - len(record.partitions):
                record = replace(record, partitions=copysets, pending_partitions=record.pending_partitions + added)
                with self._allocating_in(copysets):
                    await self._context.state.commit(record)
            return record

    async def activate_partitions(self, filesystem_id: int, count: int) -> None:
        """Let clients use the first `count` partitions, which must be formatted. Raises as `reserve_partitions`."""
        async with self.lock:
            record = self._get_ready(filesystem_id)
            if count > len(record.partitions):
                raise FailedPrecondition(
                    f"cannot activate partition {count - 1}: it is not reserved", where=record.name, todo="Add it again"
                )
            # A repeated or delayed call must not deactivate partitions, so the number of pending ones only falls.
            if (pending := len(record.partitions) - count) < record.pending_partitions:
                await self._context.state.commit(replace(record, pending_partitions=pending))
                self._context.on_event("filesystem_partitions_added", {"filesystem": record.name, "partitions": count})

    def _get_ready(self, filesystem_id: int) -> FilesystemRecord:
        if (record := self._context.tables.filesystems.get(filesystem_id)) is None:
            raise NotFound("there is no such file system", where=f"ID {filesystem_id}", todo="See `curve fs list`")
        return self.find_ready(record.name)

    def _allocating_in(self, copysets: tuple[CopysetKey, ...]) -> ExitStack:
        """Keep the pools of these copysets from being deleted until the returned context is left."""
        stack = ExitStack()
        for pool, _ in copysets:
            stack.enter_context(self._pools.allocating_in(pool))
        return stack

    def _place_partitions(self, pool: str, copysets: tuple[CopysetKey, ...], count: int) -> tuple[CopysetKey, ...]:
        """Extend the copysets of a file system's partitions to `count`, with metaserver copysets of the pool."""
        if not 1 <= count <= MAX_PARTITIONS:
            raise InvalidArgument(
                f"a file system cannot have {count} metadata partitions", todo=f"Use 1 to {MAX_PARTITIONS} in total"
            )
        tables = self._context.tables
        found = self._pools.find_pool(pool, META)
        if found is None:
            raise FailedPrecondition(
                f"there is no pool of metaservers with the name {pool!r}",
                todo=f"Start metaservers and run `curve pool create {shell_word(pool)} --kind meta`. In a playground, "
                "run `curve playground up --files`",
            )
        used = Counter(key for each in tables.filesystems.values() for key in each.partitions)
        views = LazyCopysetViews(tables, self._context.monitor, self._context.clock.monotonic())
        keys = tables.pool_copysets[found.id]
        if not keys:
            raise FailedPrecondition(
                f"cannot place a partition: pool {pool} has lost all its metaservers", todo="Add metaservers to it"
            )
        candidates = [views[key] for key in keys if tables.copysets[key].established]
        if not candidates:
            raise Unavailable(
                f"cannot place a partition: the copysets of pool {pool} are still being created",
                todo="Start the metaservers that `curve status` reports as down, and retry",
            )
        while len(copysets) < count:
            copysets += (placement.choose_copyset(candidates, copysets, used),)
        return copysets

    async def finish_creation(self, filesystem_id: int) -> FilesystemRecord:
        """Mark a file system as ready. Raise NotFound if it has been deleted in the meantime."""
        async with self.lock:
            record = self._context.tables.filesystems.get(filesystem_id)
            if record is None or record.status == pb.FILESYSTEM_STATUS_DELETING:
                raise NotFound(
                    "the file system was deleted while it was being created", where=f"file system {filesystem_id}"
                )
            if record.status == pb.FILESYSTEM_STATUS_CREATING:
                record = replace(record, status=pb.FILESYSTEM_STATUS_READY)
                await self._context.state.commit(record)
                self._context.on_event("filesystem_created", {"filesystem": record.name, "id": filesystem_id})
            return record

    async def cancel_creation(self, filesystem_id: int) -> None:
        async with self.lock:
            record = self._context.tables.filesystems.get(filesystem_id)
            if record is not None and record.status == pb.FILESYSTEM_STATUS_CREATING:
                await self._context.state.commit(delete=[record])

    async def set_store_options(self, filesystem_id: int, options: Mapping[str, str], store: str = "") -> None:
        """Replace the options, such as S3 credentials, of a file system's object store. Raises NotFound.

        `store` is the location of the store, or "" for the first one. Mounts get the options with their next token.
        """
        async with self.lock:
            record = self._find_to_change_stores(filesystem_id)
            if store:
                record = replace(record, added_store_options={**record.added_store_options, store: dict(options)})
            else:
                record = replace(record, store_options=dict(options))
            await self._context.state.commit(record)

    async def set_store_table(self, filesystem_id: int, encoded: bytes) -> None:
        """Update the MDS's copy of a file system's list of object stores, if the `encoded` one is newer.

        The options of removed stores are deleted. Raises NotFound.
        """
        async with self.lock:
            record = self._find_to_change_stores(filesystem_id)
            table = StoreTable.decode(encoded)
            if table.version > StoreTable.decode(record.store_table).version:
                removed = {table.entries[each].location for each in table.in_phase(StorePhase.REMOVED)}
                options = {store: each for store, each in record.added_store_options.items() if store not in removed}
                await self._context.state.commit(replace(record, store_table=encoded, added_store_options=options))

    def _find_to_change_stores(self, filesystem_id: int) -> FilesystemRecord:
        record = self._context.tables.filesystems.get(filesystem_id)
        if record is None:
            raise NotFound(
                "cannot change the object stores: the file system has been deleted",
                where=f"file system {filesystem_id}",
                todo="See `curve fs list`",
            )
        return record

    async def delete(self, name: str) -> FilesystemRecord:
        """Begin deleting a file system, which prevents new mounts. Raise NotFound, or InUse if it is mounted."""
        async with self.lock:
            record = self.find(name)
            if mounts := self.mounts(record.id):
                raise InUse(
                    "cannot delete the file system: it is mounted at "
                    f"{join_truncated([f'{each.node}:{each.path}' for each in mounts])}",
                    where=name,
                    todo="Unmount it first. If a node is permanently gone, release its mounts: "
                    "curve fs release NAME NODE",
                )
            record = replace(record, status=pb.FILESYSTEM_STATUS_DELETING)
            await self._context.state.commit(record)
            return record

    async def finish_deletion(self, filesystem_id: int) -> None:
        async with self.lock:
            record = self._context.tables.filesystems.get(filesystem_id)
            if record is None:
                return
            if record.status != pb.FILESYSTEM_STATUS_DELETING:
                raise FailedPrecondition(
                    "cannot finish deleting the file system: the deletion has not been started", where=record.name
                )
            await self._context.state.commit(delete=[record])
            self._context.on_event("filesystem_deleted", {"filesystem": record.name, "id": filesystem_id})

    async def publish(self, name: str, add: Collection[str], remove: Collection[str]) -> FilesystemRecord:
        """Update the list of nodes that are allowed to create new mounts of the file system."""
        async with self.lock:
            record = self.find(name)
            nodes = tuple(sorted({*record.nodes, *add} - {*remove}))
            if nodes != record.nodes:
                record = replace(record, nodes=nodes)
                await self._context.state.commit(record)
                self._context.on_event("filesystem_published", {"filesystem": name, "to": [*add], "not_to": [*remove]})
            return record


def _check_name(name: str) -> None:
    if not _NAME.fullmatch(name):
        raise InvalidArgument(
            f"{name!r} is not a valid file system name",
            todo="Use up to 128 letters, digits, dots, dashes and underscores",
        )


def _unfinished_error(record: FilesystemRecord) -> FailedPrecondition:
    what, verb = ("creation", "create") if record.status == pb.FILESYSTEM_STATUS_CREATING else ("deletion", "delete")
    return FailedPrecondition(
        f"the {what} of the file system has not finished",
        where=record.name,
        todo=f"To finish it, run: curve fs {shell_word(verb)} {shell_word(record.name)}",
    )
