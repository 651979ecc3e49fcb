"""The CPU and memory that a pod requests."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from curve_storage.units import parse_size


class Requests(NamedTuple):
    """The resource requests of one pod."""

    millicores: int
    memory: int


def requests_of(pod_spec: Mapping[str, Any]) -> Requests:
    """Return what the scheduler reserves: the sum of the containers, or the largest init container if it is larger."""

    def of(container: Mapping[str, Any]) -> Requests:
        given = container.get("resources", {}).get("requests", {})
        cpu = str(given.get("cpu", "0"))
        millicores = int(cpu[:-1]) if cpu.endswith("m") else round(1000 * float(cpu))
        return Requests(millicores, parse_size(str(given.get("memory", "0"))))

    running = [of(each) for each in pod_spec["containers"]]
    total = Requests(sum(each.millicores for each in running), sum(each.memory for each in running))
    stages = [total, *map(of, pod_spec.get("initContainers", ()))]
    return Requests(max(each.millicores for each in stages), max(each.memory for each in stages))
