"""The CSI topology segments that a node reports, and those that restrict a volume to zones.

The external-provisioner creates no volume for a node without a segment, so every node reports one that needs no label.
A node with a zone label also reports its zone.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

ZONE = "topology.kubernetes.io/zone"


def reachable_key(driver: str) -> str:
    """Return the segment key that every node reports as "true", since volumes are reachable from all nodes."""
    return f"topology.{driver}/reachable"


def driver_zone_key(driver: str) -> str:
    """Return the driver's own topology key for the zone, which duplicates the standard zone label.

    Nodes still report it, because the node affinity of older PersistentVolumes refers to it.
    """
    return f"topology.{driver}/zone"


def segments(labels: Mapping[str, str], driver: str) -> dict[str, str]:
    """Return the segments that NodeGetInfo reports for a node with these labels. The result is never empty.

    The kubelet turns segments into node labels, and refuses the driver if a label exists with another value. The
    driver's copy of the zone therefore keeps its value when the zone changes.
    """
    found = {reachable_key(driver): "true"}
    zone = labels.get(ZONE, "")
    if zone:
        copy = driver_zone_key(driver)
        found[ZONE] = zone
        found[copy] = labels.get(copy) or zone
    return found


def zones(requirements: Iterable[Mapping[str, str]], driver: str) -> list[dict[str, str]]:
    """Return the segments that bind a volume to the zones in a topology requirement, if it names any."""
    found: set[tuple[str, str]] = set()
    for topology in requirements:
        key = next((key for key in (ZONE, driver_zone_key(driver)) if topology.get(key)), "")
        if key:
            found.add((key, topology[key]))
    return [{key: zone} for key, zone in sorted(found)]
