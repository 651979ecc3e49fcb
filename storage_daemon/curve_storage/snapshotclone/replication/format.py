"""The objects through which two sites replicate, without I/O. docs/development/formats.md has their names.

Each site writes one `State`, which lists its recovery points (snapshots of all volumes at one instant). To send a
point, it uploads the changed blocks as `Changes` objects, and then announces them with an `Offer` in its state.
The module `decide` describes the protocol. A `PointId` is the same at both sites, and sorts by its rising `number`.

To *seal* an object is to encrypt and authenticate it. The other site may be faulty or compromised, so every field that
is read from the store has limits.
"""

import hashlib
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta

from curve_storage.client.replications import MAX_DESCRIPTION_BYTES, MAX_GROUP_DESCRIPTION_BYTES, MAX_VOLUMES
from curve_storage.crypto.encryption import Sealer
from curve_storage.errors import Corruption
from curve_storage.model.lost_ranges import LostText
from curve_storage.model.standby_content import PointId
from curve_storage.model.volume_properties import VolumeProperties
from curve_storage.snapshotclone.store.format import compress, decode, decompress, pad
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, MiB

BATCH_BYTES: Final = 4 * MiB
"""The most data in one object, before compression."""
MAX_EXTENTS: Final = 8192
MAX_OBJECT_BYTES: Final = BATCH_BYTES + MiB
MAX_KEY_LENGTH: Final = 253
MAX_MASTER_KEYS: Final = 1000
"""The most fingerprints that a state lists."""
MAX_PROBLEM_LENGTH: Final = 1000
MAX_INTERVAL_SECONDS: Final = 7 * 86400

Role = Literal["primary", "standby"]
Id = Annotated[str, Meta(pattern=r"^[0-9a-f]{16}\Z")]
Count = Annotated[int, Meta(ge=0, le=1 << 62)]
Aligned = Annotated[int, Meta(ge=0, le=1 << 62, multiple_of=BLOCK_SIZE)]
Name = Annotated[str, Meta(max_length=MAX_KEY_LENGTH)]
Problem = Annotated[str, Meta(max_length=MAX_PROBLEM_LENGTH)]
Description = Annotated[str, Meta(max_length=MAX_DESCRIPTION_BYTES)]


def derive_id(*parts: object) -> str:
    """Return an ID of 16 hexadecimal digits that is a hash of the text of `parts`."""
    return hashlib.sha256("/".join(map(str, parts)).encode()).hexdigest()[:16]


class OfferedVolume(msgspec.Struct, frozen=True, kw_only=True):
    """The description of one volume in a recovery point that has been uploaded for the other site (an offer).

    Attributes:
        uid: Identifies the volume at both sites. Unlike `key`, it never passes to another volume.
        is_full: Its changes apply to an empty volume instead of the offer's base.
        has_changes: `Changes` objects were uploaded for it. If not, it equals the base, or is empty if `is_full`.
        key: The name by which the user identifies the volume at both sites, such as the name of its PVC.
        description: Text of the user, which is passed to the other site unchanged.
    """

    uid: Id
    key: Name
    description: Description
    size: Aligned
    pool: Name
    encrypted: bool
    properties: VolumeProperties
    is_full: bool
    has_changes: bool


class Offer(msgspec.Struct, frozen=True, kw_only=True):
    """A recovery point whose changes since the point `base` have been uploaded for the other site to apply.

    `repaired` is the ID of the last report of a damaged object that the sender has answered by uploading it again.
    """

    point: PointId
    base: PointId | None
    taken_ms: Count = 0
    changed_bytes: Count = 0
    uploaded_bytes: Count = 0
    description: Annotated[str, Meta(max_length=MAX_GROUP_DESCRIPTION_BYTES)] = ""
    volumes: Annotated[tuple[OfferedVolume, ...], Meta(max_length=MAX_VOLUMES)] = ()
    repaired: Id | None = None

    def __post_init__(self) -> None:
        if len({each.uid for each in self.volumes}) < len(self.volumes):
            raise ValueError("a volume is listed twice")
        if not all(each.key and each.key.isprintable() for each in self.volumes):
            raise ValueError("a volume has an invalid key")

    @property
    def id(self) -> str:
        return derive_id(self.point, self.base)


class Damage(msgspec.Struct, frozen=True, kw_only=True):
    """A standby's request to upload a damaged object again, namely the changes of a volume that start at `offset`."""

    id: Id
    offer: Id
    uid: Id
    offset: Aligned


class Confirmation(msgspec.Struct, frozen=True):
    """The statement that the primary's volumes still equalled a point at the time `at_ms`."""

    point: PointId
    at_ms: Count


class State(msgspec.Struct, frozen=True, kw_only=True):
    """What one site tells the other.

    Attributes:
        id: Chosen at random when the replication is created at this site.
        term: Raised by each promotion, so that two primaries can tell which one was promoted last.
        last_number: The highest number that it has given to a point, even if it has lost that point. The other site
            only compares its points with it, to tell whether it has received the last one.
        points: The complete points of which the site has snapshots.
        incomplete: A standby's point that is newer than all `points`, but lacks the snapshots of some or all volumes,
            for example because a volume was lost.
        preserved: The last points that a forced demotion or promotion has given up. Their contents are kept in
            snapshots that only a user deletes, so overwriting the volumes loses nothing.
        deleted_points: The points that it has had and no longer has. A standby lets its newest point be overwritten
            only if the sender lists it here or in `points`, which shows that the sender's data continues from it.
        offer: The point that it has uploaded for the other site, if any.
        damage: The object of the other site's offer that it could not read, if any.
        peer: The cluster ID of the other site, once it is known.
        problem: Why the site is failing, for the other site's status.
        volume_problems: Why the points lack some or all of the data of single volumes, by their UIDs.
        keys: The fingerprints of the master keys in its keyring, beginning with the active one.
        key_in_use: The fingerprint of the key that encrypts this state. Both sites have it, if they share any.
        confirmation: What a primary with idle volumes sends instead of a new point. The standby acknowledges it by
            repeating it.
        needs_full_copy: The standby's copy of the newest common point may have lost writes in a rescue, so no changes
            can be applied to it.
    """

    id: Id
    role: Role
    term: Annotated[int, Meta(ge=0)]
    last_number: Annotated[int, Meta(ge=0)] = 0
    points: Annotated[tuple[PointId, ...], Meta(max_length=1000)] = ()
    incomplete: PointId | None = None
    preserved: Annotated[tuple[PointId, ...], Meta(max_length=1000)] = ()
    deleted_points: Annotated[tuple[PointId, ...], Meta(max_length=1000)] = ()
    offer: Offer | None = None
    damage: Damage | None = None
    peer: Name = ""
    interval_seconds: Annotated[int, Meta(gt=0, le=MAX_INTERVAL_SECONDS)] = 1
    problem: Problem = ""
    volume_problems: Annotated[dict[Id, Problem], Meta(max_length=MAX_VOLUMES)] = {}
    keys: Annotated[tuple[Id, ...], Meta(max_length=MAX_MASTER_KEYS)] = ()
    key_in_use: Id | None = None
    confirmation: Confirmation | None = None
    needs_full_copy: bool = False

    @property
    def head(self) -> PointId | None:
        """The site's newest complete recovery point, or None."""
        return max(self.points, default=None)

    def check(self, now_ms: int) -> None:
        """Raise Corruption if the site's promotion counter (`term`) or a recovery point's number is implausibly high.

        This site continues counting from the other site's numbers, and MessagePack cannot encode more than 64 bits. A
        forged number could therefore keep this site from writing its state. With a fixed limit, a forged number just
        below it would make the other site refuse the numbers that follow. The limit therefore rises by one each
        millisecond, which is faster than a site counts.
        """
        points = (*self.points, self.incomplete, self.offer.point if self.offer else None)
        if max([self.term, *(each.number for each in points if each)]) > (1 << 62) + now_ms:
            raise Corruption("the site's promotion counter or the number of a recovery point is impossibly high")


class Extent(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A range of a volume and its new content. Empty `data` stands for a discard."""

    offset: Aligned
    length: Annotated[int, Meta(gt=0, le=CHUNK_SIZE, multiple_of=BLOCK_SIZE)]
    data: bytes


class Changes(msgspec.Struct, frozen=True, array_like=True):
    """All changes of a volume from the offset in the object's name up to `end`, where the next object starts.

    The extents have zeros in place of the `lost` blocks, which the sender could not read.
    """

    end: Aligned
    extents: Annotated[list[Extent], Meta(max_length=MAX_EXTENTS)]
    lost: LostText = ""

    def check(self, start: int, size: int) -> None:
        """Raise Corruption unless this is valid at offset `start` of a volume of `size` bytes."""
        if not start < self.end <= size:
            raise Corruption("the range of the changes is empty or lies outside the volume")
        for each in self.extents:
            if not start <= each.offset <= self.end - each.length or len(each.data) not in (0, each.length):
                raise Corruption("an extent lies outside its range, overlaps another or has the wrong length")
            start = each.offset + each.length


def changes_name(offer: str, uid: str, start: int) -> str:
    """Return the name of a `Changes` object within the directory of its site."""
    return f"{offer}-{uid}-{start:016x}"


def seal(value: State | Changes, path: str, sealer: Sealer) -> bytes:
    """Encode, compress and seal a site's state or a volume's changes as an object that is valid only at `path`."""
    return sealer.seal(pad(compress(msgspec.msgpack.encode(value))), f"replication/{path}".encode())


def unseal[T](stored: bytes, path: str, sealer: Sealer, kind: type[T]) -> T:
    """Verify and decode the stored object at `path`, which holds a site's state or a volume's changes.

    Raises Corruption, NewerVersion or WrongKey.
    """
    message, _ = sealer.unseal(stored, f"replication/{path}".encode())
    return decode(decompress(message, MAX_OBJECT_BYTES), kind)
