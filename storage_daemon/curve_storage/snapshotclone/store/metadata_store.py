"""Keep the backups of the cluster's metadata in the backup store. See docs/development/formats.md.

A backup is an etcd snapshot in sealed parts, and a sealed manifest that is written last. Serial numbers order the
backups of a cluster, so that no clock decides which one is restored or deleted.

A manifest is called `TAG-SERIAL-RANDOM`, where the tag is a hash of the cluster's ID. The names of its parts add a dot
and a number.

To *seal* an object is to encrypt and authenticate it. The etcd snapshot contains the *data keys* of encrypted volumes
and file systems, which are themselves encrypted with *master keys* from the keyring. A restore needs those too.
"""

import asyncio
import hashlib
import re
import secrets
from collections.abc import AsyncGenerator, Callable, Iterable
from contextlib import aclosing
from functools import partial
from typing import IO, Annotated, Final

import msgspec

from curve_storage.crypto.encryption import Sealer
from curve_storage.errors import Corruption, CurveError, InvalidArgument, NotFound, Unavailable
from curve_storage.objectstore.api import ObjectStore
from curve_storage.snapshotclone.store import format
from curve_storage.snapshotclone.store.repository import UNREADABLE, within
from curve_storage.units import KiB, MiB

PREFIX: Final = "metadata-backups"
"""The directory below the configured location that holds all objects."""
PART_BYTES: Final = 8 * MiB
_MANIFEST_BYTES: Final = 4 * KiB
_DELETE_BATCH: Final = 500
_MAX_SERIAL: Final = 10**18 - 1
_MAX_SERIAL_STEP: Final = 10**9
"""How far an unreadable backup may be ahead of the newest readable one and still raise the next serial number.

Anybody with access to the store can add a name, which must not be able to use up the serial numbers.
"""
_OBJECT: Final = re.compile(r"(?P<cluster>[0-9a-f]{16})-(?P<serial>[0-9]{8,18})-[0-9a-f]{8}(?P<part>\.[0-9]+)?")


class Manifest(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The description of a complete backup.

    Attributes:
        size: The size of the etcd snapshot, in bytes.
        key: The name of the key that its objects need, which is taken from the manifest's envelope.
        master_keys: The keys that the data keys in it need. They are stored by fingerprint, because a key can be
            renamed. `MetadataStore.read_manifest` returns their present names, if the keyring has them.
    """

    name: str
    cluster_id: Annotated[str, msgspec.Meta(pattern=r"\A[ -~]{1,255}\Z")]
    created_ms: Annotated[int, msgspec.Meta(ge=0, lt=1 << 47)]
    size: Annotated[int, msgspec.Meta(gt=0, lt=1 << 40)]
    key: str = ""
    master_keys: tuple[str, ...] = ()

    @property
    def serial(self) -> int:
        return _serial_of(self.name)

    def part_names(self) -> list[str]:
        part_count = (self.size + PART_BYTES - 1) // PART_BYTES
        return [f"{self.name}.{number}" for number in range(part_count)]


def _tag_of(cluster_id: str) -> str:
    return hashlib.sha256(cluster_id.encode()).hexdigest()[:16]


def _is_manifest(name: str) -> bool:
    """Return whether an object is a manifest. Any other is a part, whose name adds a dot and a number."""
    return "." not in name


def _serial_of(name: str) -> int:
    return int(name.split("-")[1])


class MetadataStore:
    """The metadata backups in one store. Every method raises Unavailable if a request fails or exceeds `timeout`."""

    def __init__(self, store: ObjectStore, timeout: float, get_sealer: Callable[[], Sealer]) -> None:
        self._store = store
        self._timeout = timeout
        self._get_sealer = get_sealer
        self._prepared = False
        self.where = store.where

    async def read_manifests(self, cluster_id: str = "") -> AsyncGenerator[tuple[str, Manifest | CurveError]]:
        """Yield the names of one cluster's backups or of all, newest first, each with its manifest or its error."""
        names = [name for name in await self._list(cluster_id) if _is_manifest(name)]
        for name in sorted(names, key=lambda each: (_serial_of(each), each), reverse=True):
            try:
                yield name, await self.read_manifest(name)
            except NotFound:
                continue
            except UNREADABLE as error:
                yield name, error

    async def read_newest(self, cluster_id: str, count: int) -> list[Manifest]:
        """Return up to `count` of a cluster's backups with a valid manifest, newest first."""
        found: list[Manifest] = []
        async with aclosing(self.read_manifests(cluster_id)) as manifests:
            async for _, manifest in manifests:
                if isinstance(manifest, Manifest):
                    found.append(manifest)
                if len(found) == count:
                    break
        return found

    async def next_serial(self, cluster_id: str, newest: Manifest | None) -> int:
        """Return the serial number for the backup after `newest`, the newest readable one.

        It also follows the backups that the keyring cannot read. Those would otherwise not expire, and would count as
        the newest once they can be read again.

        Raises:
            Corruption: The numbers are used up, which only a forged backup can cause.
        """
        last = newest.serial if newest else 0
        listed = (_serial_of(name) for name in await self._list(cluster_id) if _is_manifest(name))
        serial = max([last, *(each for each in listed if each <= last + _MAX_SERIAL_STEP)]) + 1
        if newest and serial > _MAX_SERIAL:
            raise Corruption(
                "cannot number the next metadata backup: a forged backup has used up the serial numbers",
                where=f"{self.where}/{newest.name}",
                todo="Delete the objects there whose names have a number of 18 digits, and rotate the key",
            )
        return serial

    async def choose(self, cluster_id: str, on_skipped: Callable[[CurveError], None]) -> Manifest:
        """Return a cluster's newest backup with a valid manifest. `cluster_id` may be "" if only one has backups.

        Raises:
            NotFound: There is no such backup.
            InvalidArgument: `cluster_id` is empty, and several clusters have backups.
        """
        newest: dict[str, Manifest] = {}
        # The tags of the clusters for which a valid manifest was found. Their older, unreadable ones do not matter.
        seen: set[str] = set()
        async for name, manifest in self.read_manifests(cluster_id):
            if isinstance(manifest, Manifest):
                newest.setdefault(manifest.cluster_id, manifest)
                seen.add(name.partition("-")[0])
            elif name.partition("-")[0] not in seen:
                on_skipped(manifest)
        if len(newest) > 1:
            raise InvalidArgument(
                f"there are backups of several clusters: {', '.join(sorted(newest))}",
                where=self.where,
                todo="Select one with --cluster-id. `curve status` shows the cluster that the disks belong to",
            )
        if not newest:
            raise NotFound(
                "there is no readable metadata backup" + (f" of cluster {cluster_id}" if cluster_id else ""),
                where=self.where,
                todo="Check the store and the keyring in the configuration, or restore a backup file",
            )
        return next(iter(newest.values()))

    async def read_manifest(self, name: str) -> Manifest:
        """Return a backup's manifest. Raise NotFound or one of UNREADABLE."""
        if not (match := _OBJECT.fullmatch(name)) or match["part"]:
            raise NotFound(f"{name[:80]!r} does not name a metadata backup", todo="See `curve metadata list`")
        data, key = await self._read(name, _MANIFEST_BYTES)
        try:
            manifest = msgspec.json.decode(data, type=Manifest)
        except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
            raise self._unusable(Corruption, name, "it is not a valid manifest") from error
        if (manifest.name, _tag_of(manifest.cluster_id)) != (name, match["cluster"]):
            raise self._unusable(Corruption, name, "it describes another backup")
        names = {fingerprint: each for each, fingerprint in sorted(self._get_sealer().keyring.fingerprints.items())}
        master_keys = tuple(names.get(each, each) for each in manifest.master_keys)
        return msgspec.structs.replace(manifest, key=key, master_keys=master_keys)

    async def download(self, manifest: Manifest, file: IO[bytes]) -> None:
        """Write a backup's etcd snapshot to `file`. Raise one of UNREADABLE, naming the object, or OSError."""
        for name in manifest.part_names():
            try:
                file.write((await self._read(name, PART_BYTES))[0])
            except NotFound as error:
                raise self._unusable(Corruption, name, "it is missing") from error
        file.flush()

    async def upload(
        self,
        file: IO[bytes],
        sealer: Sealer,
        cluster_id: str,
        serial: int,
        created_ms: int,
        master_keys: Iterable[str] = (),
    ) -> Manifest:
        """Store the etcd snapshot in `file` as a new backup, and check that the store has all of it."""
        name = f"{_tag_of(cluster_id)}-{serial:08d}-{secrets.token_hex(4)}"
        manifest = Manifest(
            name=name,
            cluster_id=cluster_id,
            created_ms=created_ms,
            size=file.seek(0, 2),
            master_keys=tuple(sealer.keyring.fingerprints.get(each, each) for each in sorted(master_keys)),
        )
        file.seek(0)
        sizes = {}
        for part in manifest.part_names():
            sizes[part] = await self._write(part, await asyncio.to_thread(file.read, PART_BYTES), sealer)
        listed_sizes = await self._list(cluster_id)
        if any(listed_sizes.get(part) != size for part, size in sizes.items()):
            raise Unavailable(
                "the store does not list a metadata backup that it has just accepted",
                where=f"{self.where}/{name}",
                todo="Check the store, its lifecycle rules, and who else can write to it",
            )
        await self._write(name, msgspec.json.encode(manifest), sealer)
        return await self.read_manifest(name)

    async def prune(self, cluster_id: str, keep: int) -> None:
        """Delete all objects of a cluster that are older than its `keep` newest valid backups.

        A forged or damaged manifest does not count, and a listing that leaves one out only makes this delete less.
        """
        if len(kept := await self.read_newest(cluster_id, keep)) == keep:
            old = [name for name in await self._list(cluster_id) if _serial_of(name) < kept[-1].serial]
            # A manifest must not outlive its parts.
            await self._delete(name for name in old if _is_manifest(name))
            await self._delete(name for name in old if not _is_manifest(name))

    async def _delete(self, names: Iterable[str]) -> None:
        listed = list(names)
        for start in range(0, len(listed), _DELETE_BATCH):
            await within(self._timeout, self._store.delete(listed[start : start + _DELETE_BATCH]), self.where)

    async def _list(self, cluster_id: str) -> dict[str, int]:
        """Return the sizes of the objects of one cluster or of all, by name."""
        if not self._prepared:
            await within(self._timeout, self._store.prepare(), self.where)
            self._prepared = True
        found: dict[str, int] = {}
        # A listing is sorted by name, so a cluster's objects follow its tag, and end with the first other name.
        after = tag = _tag_of(cluster_id) if cluster_id else ""
        while after.startswith(tag) and (page := await within(self._timeout, self._store.listing(after), self.where)):
            if (last := max(name for name, _ in page)) <= after:
                raise Unavailable(
                    "the store repeats a page of a listing", where=self.where, todo="Check the store and any proxy"
                )
            found.update((name, size) for name, size in page if name.startswith(tag) and _OBJECT.fullmatch(name))
            after = last
        return found

    async def _write(self, name: str, message: bytes, sealer: Sealer) -> int:
        """Store a sealed message, and return the size of its object."""
        seal = partial(sealer.seal, purpose=_purpose_of(name))
        data = await asyncio.to_thread(lambda: seal(format.compress(message)))
        await within(self._timeout, self._store.put(name, data), self.where)
        return len(data)

    async def _read(self, name: str, limit: int) -> tuple[bytes, str]:
        """Return a sealed message, and the name of its key."""
        unseal = partial(self._get_sealer().unseal, purpose=_purpose_of(name))
        try:
            # `limit` applies to the message. The object can be larger, if it is sealed and does not compress.
            data = bytes(await within(self._timeout, self._store.get(name, 0, 2 * limit), self.where))
            message, key = await asyncio.to_thread(unseal, data)
            return await asyncio.to_thread(format.decompress, message, limit), key
        except UNREADABLE as error:
            raise self._unusable(type(error), name, error.what, error.todo) from error

    def _unusable(self, kind: type[CurveError], name: str, cause: str, todo: str = "") -> CurveError:
        return kind(
            f"cannot use this object of a metadata backup: {cause}",
            where=f"{self.where}/{name}",
            todo=todo or "Choose another backup from `curve metadata list`",
        )


def _purpose_of(name: str) -> bytes:
    return f"{PREFIX}/{name}".encode()
