"""Read the request counters of block devices (see Documentation/block/stat.rst in Linux)."""

import os
from pathlib import Path


def read(place: Path) -> dict[str, float]:
    """Return the writes, KiB and flushes so far of the block device that holds `place`, or nothing if it has none.

    Linux counts a flush that a file system requests without any data as a write, too.
    """
    device = place.stat().st_dev
    file = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
    if not file.exists():
        return {}
    # Flushes are counted only for whole disks.
    if file.with_name("partition").exists():
        file = file.resolve().parents[1] / "stat"
    fields = [int(field) for field in file.read_text().split()]
    return {"writes": fields[4], "KiB": fields[6] / 2, "flushes": fields[15]}
