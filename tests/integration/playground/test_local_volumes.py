"""Destroy a local disk under a mounted volume, and recover with the CLI."""

import asyncio
import errno
import json
import os
import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from curve_storage.playground import Playground, PlaygroundOptions
from curve_storage.playground.processes import kill
from curve_storage.units import GiB
from tests.integration.playground.conftest import UP_TIMEOUT, CurveCommand

POOL = "local@playground"
OPTIONS = PlaygroundOptions(chunkservers=1, disk_size=2 * GiB, sparse=True, local_pools=(POOL,))
pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.timeout(500)]


def test_lost_volume_fails_its_io_and_a_new_disk_replaces_the_lost_one(
    playground: Playground, curve: CurveCommand, tmp_path: Path
) -> None:
    curve("volume", "create", "/db", "--size", "1Gi", "--pool", POOL, "--label", "csi.claim=shop/data-0")
    device = curve("volume", "attach", "/db").stdout.strip()
    subprocess.run(["mkfs.ext4", "-q", device], check=True, timeout=120)
    subprocess.run(["mount", device, tmp_path], check=True, timeout=60)
    with (tmp_path / "file").open("wb", buffering=0) as file:
        file.write(b"data")
        kill([playground.identity("chunkserver2")])
        shutil.rmtree(playground.layout().chunkserver_data(2))
        sync = ThreadPoolExecutor(1).submit(os.fsync, file.fileno())
        deadline = time.monotonic() + 60
        # The PVC can be reported as stalled before its disk counts as down.
        while "local_volumes_unavailable" not in (status := curve("status", "-o", "json").stdout):
            assert time.monotonic() < deadline, status
        assert "PVC shop/data-0" in status
        assert json.loads(status)["health"] == "degraded"

        unconfirmed = curve("rescue", "playground", check=False)
        assert unconfirmed.returncode and "shop/data-0" in unconfirmed.stdout
        assert not sync.done()
        curve("rescue", "playground", "--yes")
        assert sync.exception(60).errno in (errno.EIO, errno.EROFS)
    subprocess.run(["umount", tmp_path], check=True, timeout=60)
    curve("volume", "detach", "/db")
    refused = curve("rescue", "--accept-loss", "/db", "--yes", check=False)
    assert refused.returncode and "too few disks" in " ".join(refused.stderr.split())
    curve("volume", "delete", "/db")

    asyncio.run(playground.up(OPTIONS, timeout=UP_TIMEOUT))
    deadline = time.monotonic() + 60
    while (created := curve("volume", "create", "/db", "--size", "1Gi", "--pool", POOL, check=False)).returncode:
        assert time.monotonic() < deadline, created.stderr
