"""Format addresses and create listening sockets for both IPv4 and IPv6."""

import socket
from typing import Any

WILDCARD_HOSTS = ("", "0.0.0.0", "::")
"""The hosts that stand for every address of the machine."""


def join_address(host: str, port: int | str) -> str:
    """Return "host:port", with an IPv6 address in brackets."""
    return f"[{host}]:{port}" if ":" in host and not host.startswith("[") else f"{host}:{port}"


def host_of(address: str) -> str:
    """Return the host of "host:port", without the brackets of an IPv6 address."""
    return address.rpartition(":")[0].strip("[]")


def with_brackets(address: str) -> str:
    """Return "host:port" with the brackets that an IPv6 host may lack.

    A pod's address is written as `$(POD_IP):port`, because the address family is not known before the pod starts.
    """
    host, colon, port = address.rpartition(":")
    return join_address(host, port) if colon else address


def listen_arguments(host: str, port: int) -> dict[str, Any]:
    """Return the arguments with which asyncio's `create_server` or `start_server` listens on an address.

    A wildcard host covers IPv4 and IPv6, as it does in gRPC and etcd, or only IPv4 if the kernel has no IPv6. The same
    configuration therefore works in every kind of cluster.

    Raises:
        OSError: The port cannot be bound.
    """
    host = host.strip("[]")
    if host not in WILDCARD_HOSTS:
        return {"host": host, "port": port}
    if not socket.has_dualstack_ipv6():
        return {"host": "0.0.0.0", "port": port}
    # asyncio would make the socket IPv6-only. It sets TCP_NODELAY only if the protocol is given explicitly.
    listener = socket.socket(socket.AF_INET6, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        listener.bind(("::", port))
    except OSError:
        listener.close()
        raise
    return {"sock": listener}
