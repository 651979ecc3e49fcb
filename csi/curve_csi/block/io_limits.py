"""Parse a volume's IOPS and bandwidth limits from a StorageClass or a VolumeAttributesClass."""

import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass

from curve_csi.spec.validation import ATTRIBUTES_CLASS, RESERVED_PREFIX
from curve_storage.errors import InvalidArgument
from curve_storage.proto import mds_pb2 as mds
from curve_storage.units import MiB, TiB, parse_size

KEYS = ("iops", "bandwidth")
# Other drivers take a plain number of MiB per second. As bytes per second, that would practically stop the volume.
_MIN_BANDWIDTH = MiB
_MAX_BANDWIDTH = TiB


@dataclass(frozen=True)
class IoLimits:
    """The IOPS and bandwidth limits of a StorageClass or VolumeAttributesClass: 0 is unlimited, and None is not set."""

    iops: int | None = None
    bytes_per_second: int | None = None

    def applied_to(self, current: mds.Throttle) -> mds.Throttle:
        """Return the I/O limits `current`, overridden by those that the StorageClass or VolumeAttributesClass sets."""
        return mds.Throttle(
            iops=current.iops if self.iops is None else self.iops,
            bytes_per_second=current.bytes_per_second if self.bytes_per_second is None else self.bytes_per_second,
        )


def parse(raw: Mapping[str, str], where: str) -> IoLimits:
    """Parse `iops` and `bandwidth` from a class's parameters, and ignore other keys. Raises InvalidArgument."""
    return IoLimits(
        _parse_iops(raw["iops"], where) if "iops" in raw else None,
        _parse_bandwidth(raw["bandwidth"], where) if "bandwidth" in raw else None,
    )


def parse_mutable(raw: Mapping[str, str]) -> IoLimits:
    """Parse a VolumeAttributesClass's parameters. Raises InvalidArgument for an unknown key or an invalid value."""
    for key in sorted(raw):
        if key not in KEYS and not key.startswith(RESERVED_PREFIX):
            raise InvalidArgument(
                f"parameter {key!r} is unknown or cannot be changed",
                where=ATTRIBUTES_CLASS,
                todo=f"Supported parameters: {', '.join(KEYS)}",
            )
    return parse(raw, ATTRIBUTES_CLASS)


def _parse_iops(text: str, where: str) -> int:
    if not re.fullmatch("[0-9]{1,9}", text):
        raise InvalidArgument(
            f"{text!r} is not a valid value for parameter iops",
            where=where,
            todo='Use a number of requests per second such as "2000", or "0" for no limit',
        )
    return int(text)


def _parse_bandwidth(text: str, where: str) -> int:
    with suppress(InvalidArgument, OverflowError):
        rate = parse_size(text)
        if text == "0" or _MIN_BANDWIDTH <= rate <= _MAX_BANDWIDTH:
            return rate
    raise InvalidArgument(
        f"{text!r} is not a valid value for parameter bandwidth",
        where=where,
        todo='Use bytes per second from 1Mi to 1Ti, such as "100Mi", or "0" for no limit',
    )
