"""CSI volume IDs and MDS paths of block volumes. They are deterministic, which makes CreateVolume idempotent.

An ID has the form `1.<cluster>.<pool>.<volume number in hex>`, and at most 128 bytes as the CSI specification
requires. The path is `/csi/<name>`, where a request name that is not a DNS-like label is replaced by its hash.
"""

import re
from typing import NamedTuple

from curve_csi.spec import other_driver
from curve_csi.spec.validation import MAX_ID_LENGTH, plain_name, require
from curve_storage.errors import InvalidArgument, NotFound

VERSION = "1"
DIRECTORY = "/csi"
_WORD = re.compile(r"^[A-Za-z0-9_@-]{1,48}$")


class VolumeId(NamedTuple):
    """A parsed CSI volume ID. `number` is the volume's ID at the MDS."""

    cluster: str
    pool: str
    number: int

    def __str__(self) -> str:
        return f"{VERSION}.{self.cluster}.{self.pool}.{self.number:x}"


def create(cluster: str, pool: str, number: int) -> VolumeId:
    """Build a volume ID. Raises InvalidArgument if the cluster ID or the pool name is not valid in one."""
    for what, word in (("cluster id", cluster), ("pool", pool)):
        if not _WORD.match(word):
            raise InvalidArgument(
                f"{what} {word!r} cannot be part of a volume id",
                todo="Use at most 48 letters, digits, @, - and _",
            )
    result = VolumeId(cluster, pool, number)
    if len(str(result)) > MAX_ID_LENGTH:
        raise InvalidArgument(
            f"volume id {result} is longer than {MAX_ID_LENGTH} bytes", todo="Use a shorter pool name"
        )
    return result


def parse(text: str) -> VolumeId:
    """Parse a volume ID. Raises InvalidArgument if it is empty, and NotFound if it has another format."""
    parts = require(text, "volume_id").split(".")
    if len(parts) == 4 and parts[0] == VERSION and re.fullmatch(r"[0-9a-f]{1,16}", parts[3]):
        return VolumeId(parts[1], parts[2], int(parts[3], 16))
    other_driver.refuse_volume(text, shared=False)
    raise NotFound("no volume has this id", where=text[:MAX_ID_LENGTH], todo="Pass the id that CreateVolume returned")


def path_for(name: str) -> str:
    """Return the MDS path of the volume for the name in a CreateVolume request."""
    return f"{DIRECTORY}/{plain_name(name)}"
