"""Partition a site by dropping the loopback packets of its chunkservers' data ports."""

import ctypes
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from tests.integration.observability.site import CHUNKSERVERS, Site


def _data_ports(site: Site) -> list[str]:
    return [str(site.playground.layout().state.ports[f"{name}.data"]) for name in CHUNKSERVERS]


@contextmanager
def _dropped(site: Site, *matches: str) -> Iterator[None]:
    """Drop the matching packets to the data ports. The kernel removes the rules when their socket is closed."""
    ports = _data_ports(site)
    table = f"curve_test_{ports[0]}"
    rules = " ".join(f"iifname lo tcp dport {{ {', '.join(ports)} }} {match} drop;" for match in matches)
    chain = f"chain input {{ type filter hook input priority 0; {rules} }}"
    nft = ctypes.CDLL("libnftables.so.1")
    nft.nft_ctx_new.restype = ctypes.c_void_p
    context = ctypes.c_void_p(nft.nft_ctx_new(0))
    try:
        assert nft.nft_run_cmd_from_buffer(context, f"table inet {table} {{ flags owner; {chain}; }}".encode()) == 0
        yield
    finally:
        nft.nft_ctx_free(context)
        site.heal()


@contextmanager
def chunkservers_partitioned(site: Site) -> Iterator[None]:
    """Cut the chunkservers off from each other and from their clients. Their heartbeats still reach the MDS."""
    with _dropped(site, ""):
        yield


@contextmanager
def node_partitioned(site: Site) -> Iterator[None]:
    """Cut the clients off from the chunkservers, by letting only the connections between chunkservers continue."""
    owners = [f"pid={site.playground.layout().state.processes[name][0]}," for name in CHUNKSERVERS]
    sockets = subprocess.check_output(["ss", "-Htnp"], text=True).splitlines()
    kept = {line.split()[3].rpartition(":")[2] for line in sockets if any(owner in line for owner in owners)}
    with _dropped(site, f"tcp sport != {{ {', '.join(kept)} }}"):
        yield
