"""Convert a CSI capacity range into a volume size."""

from curve_csi.proto import csi_pb2 as csi
from curve_storage.errors import InvalidArgument, OutOfRange
from curve_storage.units import GiB, MiB, format_size

DEFAULT = 10 * GiB
"""The size in bytes of a volume whose request has no required size."""
_MAX_SIZE = 2**63 - 1


def choose_size(capacity_range: csi.CapacityRange, minimum: int = MiB) -> int:
    """Return a size in bytes within the range that is a whole number of MiB, and at least `minimum`.

    Raises:
        InvalidArgument: The range has a negative bound.
        OutOfRange: The range contains no such size.
    """
    required = capacity_range.required_bytes
    limit = capacity_range.limit_bytes
    if required < 0 or limit < 0:
        raise InvalidArgument("the capacity range is negative", where="capacity_range", todo="Pass sizes of 0 or more")
    limit = limit or _MAX_SIZE
    if required > limit:
        raise OutOfRange(
            f"the required size {format_size(required)} is above the limit {format_size(limit)}",
            where="capacity_range",
            todo="Raise the limit",
        )
    # Round up to a whole MiB, or use the default if no size is required. If that exceeds the limit, round the limit
    # down instead.
    size = max(-(-required // MiB) * MiB or DEFAULT, minimum)
    if size > limit:
        size = limit // MiB * MiB
        if size < max(required, minimum):
            raise OutOfRange(
                f"no volume can have a size between {format_size(required)} and {format_size(limit)}",
                where="capacity_range",
                todo=f"Raise the limit: this volume needs a whole number of MiB, and at least {format_size(minimum)}",
            )
    return size
