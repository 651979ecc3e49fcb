"""The namespace of volumes and directories: create, look up, list, delete, recover, rename and extend.

Every operation is idempotent. A change takes the volume's lock and then the locks of the affected directories, checks
its preconditions again, and commits a single transaction.

An *entry* is the record of a volume or directory. A deleted volume is in the *trash*, a special directory, and
remembers its `original_path`. *Purging* gives it the status DELETING. It then cannot be recovered, but stays in the
trash until `volumes.gc` has removed it.

A volume's *holders* are the nodes or components to which it is attached. That of a *standby volume* is the replication
which writes to it. A *session* exists for each client that has the volume open. A volume's *properties*, such as its
sector size, describe its data and normally never change. Its *tenant* is the namespace of its PVC, or else its owner.

A pool admits volumes by what they are *charged*, not by what they store (see `mds.pool_space`). `reserve_space` checks
that a higher charge fits, and holds that space until the change has been committed.
"""

from collections.abc import Container, Mapping
from contextlib import AbstractContextManager

import msgspec

from curve_storage.errors import (
    Aborted,
    AlreadyExists,
    FailedPrecondition,
    InUse,
    InvalidArgument,
    NotFound,
    Unavailable,
)
from curve_storage.mds.context import MdsContext
from curve_storage.mds.pool_space import PoolSpace
from curve_storage.mds.state.locks import KeyedLocks
from curve_storage.mds.state.records import CLONING, DELETING, ROOT_ID, TRASH_ID, EntryRecord, PendingRestore
from curve_storage.mds.view.ledger import tenant_of
from curve_storage.mds.volumes import paths
from curve_storage.mds.volumes.sessions import Sessions
from curve_storage.model import snapshot_space, standby, volume_properties
from curve_storage.model.holder import describe_holder
from curve_storage.model.pool_names import DEFAULT_POOL, is_local_pool
from curve_storage.model.volume_properties import VolumeProperties
from curve_storage.objectstore.api import VOLUME_LABEL
from curve_storage.units import in_whole_chunks
from curve_storage.untrusted import shell_word

ROOT = EntryRecord(id=ROOT_ID, parent=ROOT_ID, name="", directory=True)
TRASH = EntryRecord(id=TRASH_ID, parent=ROOT_ID, name=paths.TRASH_NAME, directory=True)
DATA_KEY_BYTES = 64
"""AES-256-XTS takes two keys of 256 bits."""


def check_pool_suits(pool: str, labels: dict[str, str], where: str) -> None:
    """Raise InvalidArgument if a volume for an object server, recognized by its labels, would be in a local pool."""
    if VOLUME_LABEL in labels and is_local_pool(pool):
        raise InvalidArgument(
            f"the objects of a shared file system cannot be stored in the local pool {pool}",
            where=where,
            todo="Use a replicated pool",
        )


class Namespace:
    """The tree of volumes and directories, including the trash.

    Methods that take `path` and `entry_id` use the ID if it is not 0, and the path otherwise.
    """

    def __init__(self, context: MdsContext, space: PoolSpace, sessions: Sessions) -> None:
        self._context = context
        self._space = space
        self._sessions = sessions
        # One lock per directory ID, which protects the directory's list of children. It is held only briefly, and is
        # taken after the entry's lock in `MdsContext.locks`.
        self._directories = KeyedLocks()

    # ---- Lookup

    def lookup(self, names: list[str]) -> EntryRecord | None:
        """Return the entry at the given path components, or None."""
        entry = ROOT
        for depth, name in enumerate(names):
            if depth == 0 and name == paths.TRASH_NAME:
                entry = TRASH
                continue
            child = self._context.tables.children.get(entry.id, {}).get(name)
            if child is None:
                return None
            entry = self._context.tables.entries[child]
        return entry

    def find(self, path: str, entry_id: int) -> EntryRecord:
        """Return a volume or directory, which may be in the trash, or raise NotFound."""
        entry = self._context.tables.entries.get(entry_id) if entry_id else self.lookup(paths.split(path))
        if entry is None:
            raise NotFound(
                "no such volume or directory",
                where=path or f"volume {entry_id}",
                todo="List the volumes: curve volume list",
            )
        return entry

    def find_volume(self, path: str, entry_id: int) -> EntryRecord:
        """Return a volume. Raise NotFound if it is missing or deleted, and InvalidArgument if it is a directory."""
        entry = self.find(path, entry_id)
        where = path or self._context.tables.path(entry)
        if entry.directory:
            raise InvalidArgument("this is a directory, not a volume", where=where, todo="Give the path of a volume")
        if entry.parent == TRASH_ID:
            raise NotFound(
                "the volume was deleted" + (" and is being removed" if entry.status == DELETING else ""),
                where=entry.original_path,
                todo=""
                if entry.status == DELETING
                else f"To recover it: curve volume recover {shell_word(entry.original_path)}",
            )
        return entry

    def find_complete_volume(self, entry_id: int) -> EntryRecord:
        """Like `find_volume`, but raise Unavailable while the volume is being cloned or rolled back."""
        entry = self.find_volume("", entry_id)
        if entry.status == CLONING:
            raise Unavailable(
                "the volume is still being cloned or rolled back",
                where=self._context.tables.path(entry),
                todo="Retry later. If `curve status` reports chunkservers as down, start them",
            )
        return entry

    def find_with_deleted(self, path: str, entry_id: int) -> list[int]:
        """Return a volume's ID in a list or, if nothing is at `path`, the IDs of the volumes deleted from that path.

        The most recently deleted volume comes first.
        """
        if not entry_id and self.lookup(paths.split(path)) is None and (deleted := self._deleted_from(path)):
            return [each.id for each in reversed(deleted)]
        return [self.find(path, entry_id).id]

    def list_directory(
        self, path: str, *, recursive: bool, limit: int, start_after: str
    ) -> tuple[list[EntryRecord], bool]:
        """Return up to `limit` entries in path order, each directory before its contents, and whether more follow."""
        directory = self.find(path, 0)
        if not directory.directory:
            return [directory], False
        after = paths.split(start_after) if start_after else []
        base = paths.split(path)
        result: list[EntryRecord] = []
        stack: list[tuple[list[str], EntryRecord]] = [(base, directory)]
        while stack:
            names, entry = stack.pop()
            # Lists of names compare in the order of this traversal, so this skips what earlier pages have returned.
            if entry is not directory and names > after:
                if limit and len(result) == limit:
                    return result, True
                result.append(entry)
            if entry is directory or (recursive and entry.directory):
                children = self._context.tables.children.get(entry.id, {})
                for name in sorted(children, reverse=True):
                    stack.append(([*names, name], self._context.tables.entries[children[name]]))
        return result, False

    # ---- Creation

    async def create_volume(
        self,
        path: str,
        size: int,
        *,
        owner: str = "",
        pool: str = "",
        labels: dict[str, str] | None = None,
        iops: int = 0,
        bytes_per_second: int = 0,
        create_parents: bool = False,
        restore: PendingRestore | None = None,
        encrypted: bool = False,
        properties: VolumeProperties = volume_properties.DEFAULT,
    ) -> EntryRecord:
        """Create an empty volume, or return the one at `path` if it matches the request, as it does for a retry.

        `restore` names the task and backup of an instant restore, which fills the volume while it is already in use. An
        existing volume matches only if it is being filled by the same restore, or if neither has one.
        """
        names = paths.split_new(path)
        pool = pool or DEFAULT_POOL
        paths.check_size(size, self._context.config, where=path)
        # This call only validates the label that limits the space of snapshots.
        snapshot_space.select_label(labels or {})
        properties.check_level(self._context.tables.level, path)
        check_pool_suits(pool, labels or {}, path)
        parent = await self.resolve_parent(names, create_parents, owner)
        async with self._directories.hold(parent.id):
            self._check_directory_unchanged(parent, path)
            existing = self._child(parent, names[-1])
            if existing is not None:
                if existing.pending_restore != restore:
                    raise AlreadyExists(
                        "cannot create the volume: another one has this path", where=path, todo="Choose another path"
                    )
                return self._check_matches(
                    existing, path, size=size, owner=owner, pool=pool, encrypted=encrypted, properties=properties
                )
            keys = self._context.master_keys
            rng = self._context.rng
            data_key = keys.create_data_key(self._context.tables, rng, DATA_KEY_BYTES, path) if encrypted else None
            with self._space.reserve_space(pool, in_whole_chunks(size), tenant_of(owner, labels or {})):
                entry = EntryRecord(
                    id=await self._context.state.reserve("entry"),
                    parent=parent.id,
                    name=names[-1],
                    owner=owner,
                    created_ms=self._context.now_ms(),
                    size=size,
                    pool=pool,
                    labels=labels or {},
                    iops=iops,
                    bytes_per_second=bytes_per_second,
                    pending_restore=restore,
                    data_key=data_key,
                    properties=properties,
                )
                await self._context.state.commit(entry)
                return entry

    async def insert(self, entry: EntryRecord, parent: EntryRecord, path: str) -> None:
        """Store a new volume in its directory, or raise AlreadyExists. The caller must have reserved its space."""
        async with self._directories.hold(parent.id):
            self._check_directory_unchanged(parent, path)
            self._check_target_free(parent, entry.name, path)
            await self._context.state.commit(entry)

    async def create_directory(self, path: str, *, owner: str = "", create_parents: bool = False) -> EntryRecord:
        names = paths.split_new(path)
        parent = await self.resolve_parent(names, create_parents, owner)
        return await self._ensure_directory(parent, names[-1], path, owner)

    async def _ensure_directory(self, parent: EntryRecord, name: str, path: str, owner: str) -> EntryRecord:
        async with self._directories.hold(parent.id):
            self._check_directory_unchanged(parent, path)
            existing = self._child(parent, name)
            if existing is not None:
                if not existing.directory:
                    raise AlreadyExists(
                        "cannot create the directory: a volume has this path", where=path, todo="Choose another path"
                    )
                return existing
            entry = EntryRecord(
                id=await self._context.state.reserve("entry"),
                parent=parent.id,
                name=name,
                directory=True,
                owner=owner,
                created_ms=self._context.now_ms(),
            )
            await self._context.state.commit(entry)
            return entry

    async def resolve_parent(self, names: list[str], create: bool, owner: str) -> EntryRecord:
        """Return the parent directory of a path, creating missing directories if `create` is true."""
        parent = ROOT
        for depth, name in enumerate(names[:-1], start=1):
            path = "/" + "/".join(names[:depth])
            child = self._child(parent, name)
            if child is None:
                if not create:
                    raise NotFound(
                        "the directory does not exist",
                        where=path,
                        todo=f"Create it: curve volume mkdir {shell_word(path)}",
                    )
                child = await self._ensure_directory(parent, name, path, owner)
            if not child.directory:
                raise InvalidArgument("this is a volume, not a directory", where=path, todo="Choose another path")
            parent = child
        return parent

    def _child(self, parent: EntryRecord, name: str) -> EntryRecord | None:
        child = self._context.tables.children.get(parent.id, {}).get(name)
        return None if child is None else self._context.tables.entries[child]

    def _check_directory_unchanged(self, directory: EntryRecord, path: str) -> None:
        if directory is not ROOT and self._context.tables.entries.get(directory.id) != directory:
            raise Aborted(
                "the parent directory was removed or renamed by a concurrent request",
                where=path,
                todo="Retry the request",
            )

    def _check_matches(
        self,
        existing: EntryRecord,
        path: str,
        *,
        size: int,
        owner: str,
        pool: str,
        encrypted: bool,
        properties: VolumeProperties,
    ) -> EntryRecord:
        """Return the existing volume if it matches the creation request, or raise AlreadyExists."""
        if existing.directory:
            raise AlreadyExists(
                "cannot create the volume: a directory has this path", where=path, todo="Choose another path"
            )
        differs = [
            f"{what} {have}, not {want}"
            for what, have, want in (
                ("size", existing.size, size),
                ("owner", existing.owner or "(none)", owner or "(none)"),
                ("pool", existing.pool, pool),
                ("encryption", "on" if existing.data_key else "off", "on" if encrypted else "off"),
                ("source", existing.origin.name if existing.origin else "(none)", "(none)"),
            )
            if have != want
        ]
        differs += existing.properties.describe_differences(properties)
        if differs:
            raise AlreadyExists(
                f"a volume already exists at this path with {' and '.join(differs)}",
                where=path,
                todo="Choose another path, or delete that volume first",
            )
        return existing

    # ---- Deletion and recovery

    async def delete(self, path: str, entry_id: int, *, force: bool, keep_snapshots: bool = False) -> None:
        """Delete a volume or an empty directory. A volume goes to the trash unless `force` is set.

        A volume with snapshots is deleted only with `keep_snapshots`. Snapshots and clones keep the data that they use.
        """
        if not entry_id and self.lookup(paths.split(path)) is None and (deleted := self._deleted_from(path)):
            if force and deleted[-1].status != DELETING:
                # Do not purge it by its former path. This may be the retry of a forced deletion of another volume that
                # had the same path and is already gone.
                raise FailedPrecondition(
                    "the volume that had this path is in the trash",
                    where=path,
                    todo=f"To delete it permanently, use its ID: curve volume delete {shell_word(deleted[-1].id)} "
                    "--force",
                )
            # This is a retry of a deletion that has already succeeded.
            return
        entry = self.find(path, entry_id)
        if entry.id in (ROOT_ID, TRASH_ID):
            raise InvalidArgument("the root directory and the trash cannot be deleted", where=path, todo="")
        # Locking a directory's own list of children keeps anything from being created in it meanwhile.
        affected = (entry.parent, entry.id) if entry.directory else (entry.parent,)
        async with self._context.locks.hold(entry.id), self._directories.hold(*affected):
            entry = self._reload(entry)
            if entry.directory:
                await self._delete_directory(entry)
            else:
                await self._delete_volume(entry, force=force, keep_snapshots=keep_snapshots)

    async def _delete_directory(self, entry: EntryRecord) -> None:
        if self._context.tables.children.get(entry.id):
            raise FailedPrecondition(
                "the directory is not empty",
                where=self._context.tables.path(entry),
                todo="Delete its contents first. `curve volume list` lists them",
            )
        await self._context.state.commit(delete=[entry])

    async def _delete_volume(self, entry: EntryRecord, *, force: bool, keep_snapshots: bool) -> None:
        """Move a volume to the trash and, with `force`, purge it. The caller holds its lock."""
        is_already_done = entry.status == DELETING or (entry.is_deleted and not force)
        if is_already_done:
            return
        where = self._context.tables.path(entry)
        if not entry.is_deleted:
            self.check_unused(entry, where)
            if not keep_snapshots:
                self._check_no_snapshots(entry, where)
        changed = self.as_trashed(entry, where)
        if force:
            changed = msgspec.structs.replace(changed, status=DELETING)
        # This commits `changed`, and ends the volume's sessions in the same transaction.
        await self._sessions.drop_all(entry.id, changed)
        self._context.on_event("volume_deleted", {"volume": entry.id, "path": where, "force": force})

    def _check_no_snapshots(self, entry: EntryRecord, where: str) -> None:
        tables = self._context.tables
        for snapshot in tables.snapshots_of(entry.id):
            # A hidden snapshot exists only for the volumes that share its data, so it is no obstacle.
            if not snapshot.hidden:
                raise InUse(
                    f"cannot delete the volume: it has the snapshot {tables.snapshot_name(snapshot)}",
                    where=where,
                    todo=f"Delete its snapshots first, or keep them: curve volume delete {shell_word(where)} "
                    "--keep-snapshots",
                )

    def check_unused(self, entry: EntryRecord, where: str) -> None:
        """Raise InUse if the volume is attached or open for writing, and FailedPrecondition for a standby volume."""
        standby.check_not_held(entry.holder, "delete or roll back", where)
        if entry.holders:
            raise InUse(
                f"the volume is attached to {', '.join(map(describe_holder, entry.holders))}",
                where=where,
                todo=f"Detach it there first, or release it: curve volume release {shell_word(where)}",
            )
        writers = self._sessions.live_writers(entry.id)
        if writers:
            raise InUse(
                f"the volume is open for writing by {writers[0].client or 'a client'}",
                where=where,
                todo="Close it in that client. The session of a crashed client expires after "
                f"{self._context.config.session_ttl:g} seconds",
            )

    def as_trashed(self, entry: EntryRecord, where: str) -> EntryRecord:
        """Return the entry as it is stored in the trash, with a unique name and its original path `where`."""
        if entry.parent == TRASH_ID:
            return entry
        now = self._context.now_ms()
        suffix = f"-{entry.id}-{now // 1000}"
        name = entry.name.encode()[: paths.MAX_NAME - len(suffix)].decode(errors="ignore") + suffix
        return msgspec.structs.replace(entry, parent=TRASH_ID, name=name, original_path=where, deleted_ms=now)

    def _deleted_from(self, path: str) -> list[EntryRecord]:
        canonical = "/" + "/".join(paths.split(path))
        result = [e for e in self._context.tables.trashed() if e.original_path == canonical]
        return sorted(result, key=lambda e: e.deleted_ms)

    async def recover(self, path: str, entry_id: int, *, target_path: str) -> EntryRecord:
        """Move a volume from the trash to `target_path`, or to its original path if that is empty."""
        entry = self.find("", entry_id) if entry_id else self._find_deleted(path)
        if entry is None:
            live = self.lookup(paths.split(path))
            if live is not None and not live.directory:
                # This is a retry of a recovery that has already succeeded.
                return live
            raise NotFound(
                "no deleted volume had this path",
                where=path,
                todo="See what can be recovered: curve volume list --deleted",
            )
        target = target_path or entry.original_path
        if entry.parent != TRASH_ID:
            if not target_path or self._context.tables.path(entry) == target_path:
                # This is a retry of a recovery that has already succeeded.
                return entry
            raise FailedPrecondition(
                "cannot recover the volume: it is not deleted",
                where=self._context.tables.path(entry),
                todo="To move it, use `curve volume rename`",
            )
        names = paths.split_new(target)
        parent = await self.resolve_parent(names, False, entry.owner)
        async with self._context.locks.hold(entry.id), self._directories.hold(parent.id):
            self._check_directory_unchanged(parent, target)
            entry = self._reload(entry)
            if entry.parent != TRASH_ID:
                return entry
            # This includes a volume that has only been chosen for purging, because another request needs its space.
            if self._space.ledger.is_purged(entry):
                raise FailedPrecondition(
                    "the volume is being permanently removed and cannot be recovered",
                    where=entry.original_path,
                    todo="",
                )
            self._check_target_free(parent, names[-1], target)
            with self._reserve_for_recovery(entry):
                changed = msgspec.structs.replace(
                    entry, parent=parent.id, name=names[-1], original_path="", deleted_ms=0
                )
                await self._context.state.commit(changed)
            return changed

    def _find_deleted(self, path: str) -> EntryRecord | None:
        """Return the volume at a path in the trash, or else the one that was last deleted from `path`.

        Volumes that are not purged yet take precedence.
        """
        names = paths.split(path)
        if names[:1] == [paths.TRASH_NAME] and (in_trash := self.lookup(names)) is not None:
            return in_trash
        newest_first = reversed(self._deleted_from(path))
        return max(newest_first, key=lambda each: each.status != DELETING, default=None)

    def _reserve_for_recovery(self, entry: EntryRecord) -> AbstractContextManager[None]:
        """Reserve the space by which a volume's charge rises when it leaves the trash.

        In the trash, a volume is charged only what it stores. Afterwards it is charged its full size, plus what it
        stores only for its snapshots (`held`). The difference is `growth`.

        If the recovered volume is a clone of a deleted volume, it takes over the charge for data that it reads from
        that source. The source's charge falls by as much (`inherited`), so the pool needs only `growth - inherited`.
        """
        account = self._space.ledger.account(entry.id)
        assert account is not None
        growth = max(0, in_whole_chunks(entry.size) + account.held - account.charged)
        inherited = self._space.ledger.inheritance_on_recovery(entry)
        # A full pool makes room by purging volumes in the trash. `recovered` exempts this one.
        return self._space.reserve_space(entry.pool, growth, account.tenant, inherited=inherited, recovered=entry.id)

    async def purge(self, older_than_ms: int, *, keep: Container[int] = ()) -> int:
        """Mark for removal the volumes deleted at least `older_than_ms` ago, except `keep`. Return their number."""
        limit = self._context.now_ms() - older_than_ms
        old = [entry for entry in self._context.tables.trashed() if entry.deleted_ms <= limit and entry.id not in keep]
        return sum([await self.purge_volume(entry) for entry in old if entry.status != DELETING])

    async def purge_volume(self, entry: EntryRecord) -> bool:
        """Mark a volume in the trash for permanent removal, and return whether this call did so.

        The result is False if the volume has been recovered or purged since `entry` was read.
        """
        tables = self._context.tables
        async with self._context.locks.hold(entry.id):
            current = tables.entries.get(entry.id)
            if current is None or current.status == DELETING:
                return False
            if current.parent != TRASH_ID or current.deleted_ms != entry.deleted_ms:
                return False
            await self._context.state.commit(msgspec.structs.replace(current, status=DELETING))
            return True

    # ---- Modification

    async def rename(self, path: str, entry_id: int, target_path: str) -> EntryRecord:
        names = paths.split_new(target_path)
        target = "/" + "/".join(names)
        if not entry_id and self.lookup(paths.split(path)) is None:
            moved = self.lookup(names)
            if moved is not None and moved.previous_path == "/" + "/".join(paths.split(path)):
                # This is a retry of a rename that has already succeeded.
                return moved
        entry = self.find(path, entry_id)
        if entry.parent == TRASH_ID or entry.id in (ROOT_ID, TRASH_ID):
            raise FailedPrecondition(
                "cannot rename the root directory, the trash or a deleted volume",
                where=path,
                todo="To restore a deleted volume under another name, run: curve volume recover VOLUME --to PATH",
            )
        parent = await self.resolve_parent(names, False, entry.owner)
        # Directory moves also lock the root, so that two concurrent moves cannot create a cycle.
        concerned = (entry.parent, parent.id, ROOT_ID) if entry.directory else (entry.parent, parent.id)
        async with self._context.locks.hold(entry.id), self._directories.hold(*concerned):
            self._check_directory_unchanged(parent, target)
            entry = self._reload(entry)
            source = self._context.tables.path(entry)
            if source == target:
                return entry
            above = parent
            while above.id != ROOT_ID:
                if above.id == entry.id:
                    raise InvalidArgument("a directory cannot be moved into itself", where=target, todo="")
                above = self._context.tables.entries.get(above.parent, ROOT)
            self._check_target_free(parent, names[-1], target)
            changed = msgspec.structs.replace(entry, parent=parent.id, name=names[-1], previous_path=source)
            await self._context.state.commit(changed)
            return changed

    async def extend(self, path: str, entry_id: int, size: int) -> EntryRecord:
        """Grow a volume to `size` bytes. Do nothing if it is already that large."""
        entry = self.find_volume(path, entry_id)
        async with self._context.locks.hold(entry.id):
            entry = self.find_volume("", entry.id)
            if size <= entry.size:
                return entry
            where = self._context.tables.path(entry)
            paths.check_size(size, self._context.config, where=where)
            growth = in_whole_chunks(size) - in_whole_chunks(entry.size)
            with self._space.reserve_space(entry.pool, growth, tenant_of(entry.owner, entry.labels)):
                changed = msgspec.structs.replace(entry, size=size)
                await self._context.state.commit(changed)
            return changed

    async def update(
        self,
        path: str,
        entry_id: int,
        *,
        throttle: tuple[int, int] | None,
        labels: dict[str, str],
        properties: Mapping[str, str] | None = None,
    ) -> EntryRecord:
        """Set a volume's (IOPS, bytes per second) limits and merge `labels` into its labels.

        A label with an empty value is removed. `properties` names the properties to correct, which is needed only if a
        restore of the metadata has lost them.
        """
        entry = self.find_volume(path, entry_id)
        async with self._context.locks.hold(entry.id):
            entry = self.find_volume("", entry.id)
            merged = {k: v for k, v in {**entry.labels, **labels}.items() if v}
            # This call only validates the label that limits the space of snapshots.
            snapshot_space.select_label(merged)
            corrected = entry.properties.with_parameters(properties or {})
            if corrected != entry.properties:
                self._check_may_correct(entry, corrected)
            check_pool_suits(entry.pool, merged, self._context.tables.path(entry))
            iops, rate = throttle if throttle is not None else (entry.iops, entry.bytes_per_second)
            changed = msgspec.structs.replace(
                entry, labels=merged, iops=iops, bytes_per_second=rate, properties=corrected
            )
            if changed != entry:
                await self._context.state.commit(changed)
            return changed

    def _check_may_correct(self, entry: EntryRecord, properties: VolumeProperties) -> None:
        """Raise an error if a snapshot, a node or a writer relies on the volume's present properties."""
        tables = self._context.tables
        where = tables.path(entry)
        properties.check_level(tables.level, where)
        if tables.count_snapshots(entry.id):
            raise FailedPrecondition(
                "cannot change the properties of the volume: its snapshots were taken with the present ones",
                where=where,
                todo="Delete its snapshots first",
            )
        self.check_unused(entry, where)

    def _reload(self, entry: EntryRecord) -> EntryRecord:
        """Reload the entry after acquiring its lock, and fail if it was removed or moved in the meantime."""
        current = self._context.tables.entries.get(entry.id)
        if current is None:
            raise NotFound(
                "the volume or directory was removed by a concurrent request", where=f"volume {entry.id}", todo=""
            )
        if current.parent != entry.parent:
            raise FailedPrecondition(
                "the volume or directory was moved by a concurrent request",
                where=self._context.tables.path(current),
                todo="Retry the request",
            )
        return current

    def _check_target_free(self, parent: EntryRecord, name: str, path: str) -> None:
        if self._child(parent, name) is not None:
            raise AlreadyExists(
                "the target path already exists", where=path, todo="Choose another path or delete it first"
            )
