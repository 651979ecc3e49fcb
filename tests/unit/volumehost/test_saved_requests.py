"""Tests for the file in which a data process passes unanswered requests to its successor."""

import os
from pathlib import Path

from curve_storage.fuse import abi
from curve_storage.volumehost.worker import saved_requests


def request(number: int, payload: bytes) -> bytes:
    start = abi.IN_HEADER_START.pack(abi.IN_HEADER.size + len(payload), abi.Opcode.WRITE, number, 2)
    return start.ljust(abi.IN_HEADER.size, b"\0") + payload


def test_requests_are_private_and_are_taken_once(tmp_path: Path) -> None:
    requests = [request(2, b""), request(4, b"data")]
    saved_requests.save(tmp_path, requests)
    assert (tmp_path / saved_requests.FILE_NAME).stat().st_mode & 0o777 == 0o600
    assert saved_requests.take(tmp_path) == requests
    assert saved_requests.take(tmp_path) == []


def test_request_that_was_cut_off_by_a_full_disk_is_not_run(tmp_path: Path) -> None:
    saved_requests.save(tmp_path, [request(2, bytes(4096)), request(4, b"data")])
    os.truncate(tmp_path / saved_requests.FILE_NAME, 4096)
    assert saved_requests.take(tmp_path) == [request(4, b"data")]


def test_corrupt_request_is_not_run(tmp_path: Path) -> None:
    saved_requests.save(tmp_path, [request(2, b""), request(4, b"data")])
    file = tmp_path / saved_requests.FILE_NAME
    file.write_bytes(file.read_bytes().replace(b"data", b"date"))
    assert saved_requests.take(tmp_path) == [request(2, b"")]
