"""What a standby volume of a replication contains. The MDS stores it as part of the volume's holder."""

from typing import Annotated

import msgspec
from msgspec import Meta


class PointId(msgspec.Struct, frozen=True, order=True, array_like=True):
    """The ID of a recovery point (a snapshot of all replicated volumes), which is the same at both sites.

    Attributes:
        number: Higher than that of every complete point that its author knew of.
        author: The ID of the site that took it.
        nonce: Random, because a site that has lost its record may use a number again.
    """

    number: Annotated[int, Meta(ge=0)]
    author: Annotated[str, Meta(pattern=r"^[0-9a-f]{16}\Z")]
    nonce: Annotated[str, Meta(pattern=r"^[0-9a-f]{8}\Z")]

    def __str__(self) -> str:
        return f"{self.number}-{self.author}-{self.nonce}"


class Empty(msgspec.Struct, frozen=True, tag_field="kind", tag="empty"):
    """The volume contains only zeros."""


class AtPoint(msgspec.Struct, frozen=True, tag_field="kind", tag="at_point"):
    """The volume equals a recovery point.

    A rescue sets `nonce`, because the volume may then lack writes of the point. It no longer equals `AtPoint(point)`,
    so it is written again before anything relies on its content.
    """

    point: PointId
    nonce: str = ""


class Receiving(msgspec.Struct, frozen=True, tag_field="kind", tag="receiving"):
    """The volume is receiving an offer, which is a recovery point that the other site has uploaded.

    An offer lists the changes since an earlier point. The volume contains that point, with all changes before the byte
    `offset` and possibly some later ones. During a full copy, anything may follow the offset.

    Attributes:
        offer: The ID of the offer.
        nonce: Random, so that an attempt that starts at the same offset still fences the previous one.
    """

    offer: str
    offset: int
    nonce: str


class Reverting(msgspec.Struct, frozen=True, tag_field="kind", tag="reverting"):
    """The volume is returning to a recovery point, and may contain anything. `nonce` is random for each attempt."""

    nonce: str


StandbyContent = Empty | AtPoint | Receiving | Reverting
