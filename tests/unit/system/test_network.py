"""Tests for addresses and listening sockets of both IP versions."""

import socket

import pytest

from curve_storage.fs.objectserver.config import ObjectServerConfig
from curve_storage.system.network import host_of, join_address, listen_arguments, with_brackets
from curve_storage.wire.channel import split_address


@pytest.mark.parametrize(
    ("host", "address"),
    [("10.0.0.1", "10.0.0.1:80"), ("a.svc", "a.svc:80"), ("fd00::1", "[fd00::1]:80"), ("fd00::", "[fd00::]:80")],
)
def test_address_is_joined_and_split(host: str, address: str) -> None:
    assert join_address(host, 80) == with_brackets(f"{host}:80") == with_brackets(address) == address
    assert host_of(address) == host_of(f"{host}:80") == host
    assert split_address(address) == (host, 80)


def test_object_server_advertises_an_ipv6_pod_address_in_brackets() -> None:
    config = ObjectServerConfig.model_validate({"data": "/data", "advertise": "fd00::1:6900"})
    assert config.advertise == "[fd00::1]:6900"


def test_specific_host_is_not_widened() -> None:
    assert listen_arguments("127.0.0.1", 80) == {"host": "127.0.0.1", "port": 80}
    assert listen_arguments("[::1]", 80) == {"host": "::1", "port": 80}


@pytest.mark.parametrize("host", ["", "0.0.0.0", "::", "[::]"])
def test_wildcard_covers_both_families_or_only_ipv4(host: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if socket.has_dualstack_ipv6():
        with listen_arguments(host, 0)["sock"] as listener:
            assert listener.getsockname()[0] == "::"
            assert not listener.getsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY)
    monkeypatch.setattr(socket, "has_dualstack_ipv6", lambda: False)
    assert listen_arguments(host, 80) == {"host": "0.0.0.0", "port": 80}
