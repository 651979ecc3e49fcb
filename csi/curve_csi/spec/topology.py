"""Where volumes can be used, in Kubernetes' words: what a node says of itself, what a volume is bound to. Pure.

The external-provisioner makes no volume for a node without a segment, so every node names one that needs no label. The
zone is a further one, where the node has that label.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

ZONE = "topology.kubernetes.io/zone"


def reachable_key(driver: str) -> str:
    """The segment of every node that runs the driver, always "true": data come over the network, from everywhere."""
    return f"topology.{driver}/reachable"


def driver_zone_key(driver: str) -> str:
    """The driver's copy of the zone. Volumes made by earlier versions are bound to it, so nodes go on having it."""
    return f"topology.{driver}/zone"


def segments(labels: Mapping[str, str], driver: str) -> dict[str, str]:
    """What NodeGetInfo says of a node with these labels; never empty.

    The kubelet makes labels of the segments, and refuses the driver when one exists with another value: so the copy of
    the zone stays as it is when the zone changes.
    """
    found = {reachable_key(driver): "true"}
    zone = labels.get(ZONE, "")
    if zone:
        copy = driver_zone_key(driver)
        found[ZONE] = zone
        found[copy] = labels.get(copy) or zone
    return found


def zones(wanted: Iterable[Mapping[str, str]], driver: str) -> list[dict[str, str]]:
    """The segments that bind a volume to the zones of a requirement; none when it names no zone."""
    found: set[tuple[str, str]] = set()
    for topology in wanted:
        key = next((key for key in (ZONE, driver_zone_key(driver)) if topology.get(key)), "")
        if key:
            found.add((key, topology[key]))
    return [{key: zone} for key, zone in sorted(found)]
