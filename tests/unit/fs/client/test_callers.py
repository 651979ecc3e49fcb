"""Test how a mount determines the credentials of the process that has made a request."""

import os
import threading

import pytest

from curve_storage.fs.mount.callers import Caller, identify, parse_credentials
from curve_storage.fuse.abi import INVALID_UID
from curve_storage.fuse.request import Request

NODE = b"         0          0 4294967295\n"
POD = b"         0     100000      65536\n"
ALL = 0x1FF_FFFF_FFFF
CONTAINER_DEFAULTS = 0xA804_25FB


def status(uid: int, capabilities: int, name: bytes = b"sh") -> bytes:
    return b"Name:\t%b\nUid:\t1\t2\t3\t%d\nCapEff:\t%016x\n" % (name, uid, capabilities)


def rights(caller: Caller) -> tuple[list[int], bool, bool]:
    owners = [owner for owner in (0, 1000, 100_000) if caller.may_change_mode(owner)]
    return owners, caller.keeps_setid, caller.sees_trusted_attributes


@pytest.mark.parametrize(
    ("uid", "capabilities", "uid_map", "expected"),
    [
        (0, ALL, NODE, ([0, 1000, 100_000], True, True)),
        (0, CONTAINER_DEFAULTS, NODE, ([0, 1000, 100_000], True, False)),
        (0, 0, NODE, ([0], False, False)),
        (1000, 0, NODE, ([1000], False, False)),
        (100_000, ALL, POD, ([0, 1000], False, False)),
        (101_000, 0, POD, ([1000], False, False)),
        (1000, ALL, b"", ([], False, False)),
    ],
)
def test_rights_follow_from_the_capabilities_and_the_user_namespace(
    uid: int, capabilities: int, uid_map: bytes, expected: tuple[list[int], bool, bool]
) -> None:
    assert rights(parse_credentials(status(uid, capabilities), uid_map)) == expected


def test_name_of_a_process_does_not_affect_its_credentials() -> None:
    assert parse_credentials(status(1000, 0, b"\xff\rUid:0 0 0 0"), NODE) == parse_credentials(status(1000, 0), NODE)


def test_user_id_of_an_older_kernel_is_used_without_a_process() -> None:
    assert rights(identify(Request(1, False, 0, 0, 0))) == ([0, 1000, 100_000], True, True)
    assert rights(identify(Request(1, False, 1000, 0, 0))) == ([1000], False, False)


def test_process_that_cannot_be_found_has_no_rights() -> None:
    assert rights(identify(Request(1, False, INVALID_UID, INVALID_UID, 0))) == ([], False, False)


def test_request_without_a_user_id_gets_the_capabilities_of_its_thread() -> None:
    caller = identify(Request(1, False, INVALID_UID, INVALID_UID, threading.get_native_id()))
    assert caller.users and (bool(caller.capabilities) or os.geteuid() != 0)
