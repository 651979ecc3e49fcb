"""The number and the ports of the chunkserver processes that share one disk."""

MAX_PROCESSES = 8
"""The most processes for one disk. The chart's NetworkPolicy names a port for each."""


def data_ports(first: int, http_port: int, processes: int) -> list[int]:
    """Return the data port of each process: consecutive numbers from `first`, without the disk's HTTP port."""
    return [port for port in range(first, first + processes + 1) if port != http_port][:processes]
