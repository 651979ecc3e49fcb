"""Back up, restore and collect with real S3 servers: versitygw and SeaweedFS."""

import asyncio
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.errors import CurveError
from curve_storage.objectstore.api import list_pages
from curve_storage.objectstore.location import open_store
from curve_storage.snapshotclone.store.format import series_of
from curve_storage.snapshotclone.store.repository import PREFIX
from tests.integration.fs.cluster import KEYS
from tests.integration.playground.backup_harness import until
from tests.support.control_plane import program
from tests.support.ports import free_ports
from tests.support.s3_server import s3_server
from tests.unit.snapshotclone.rig import Service, Volume

pytestmark = [pytest.mark.timeout(300), pytest.mark.slow]


@contextmanager
def seaweedfs(directory: Path) -> Iterator[str]:
    names = ["s3.port", "s3.port.grpc", "s3.port.iceberg"]
    names += [f"{part}.port{kind}" for part in ("master", "volume", "filer") for kind in ("", ".grpc")]
    ports = dict(zip(names, free_ports(len(names)), strict=True))
    command = [str(program("weed")), "-logtostderr", "server", "-ip=127.0.0.1", "-ip.bind=127.0.0.1"]
    command += [f"-dir={directory}", "-s3"]
    command += ["-master.volumeSizeLimitMB=256", "-volume.max=30", *(f"-{key}={port}" for key, port in ports.items())]
    with subprocess.Popen(command, stderr=subprocess.DEVNULL, cwd=directory, env=os.environ | KEYS) as server:
        try:
            yield f"http://127.0.0.1:{ports['s3.port']}"
        finally:
            server.kill()


@pytest.mark.parametrize("server", [s3_server, seaweedfs])
async def test_backups_are_shared_listed_restored_and_collected(
    server: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in KEYS.items():
        monkeypatch.setenv(name, value)
    with server(tmp_path) as endpoint:
        store = open_store("s3://bucket/site", PREFIX, {"endpoint": endpoint})
        service = Service(store)
        volumes = [Volume(number) for number in range(3)]

        async def accepts_an_object() -> bool:
            """SeaweedFS creates the bucket with its first object."""
            await asyncio.sleep(0.5)
            with suppress(CurveError):
                await store.put("first", b"x")
                await store.delete(["first"])
                return True
            return False

        await until(accepts_an_object)
        assert await service.repository.probe() is None
        for volume in volumes:
            volume.fill(0, 1, 2)
        old = [await service.back_up(volume) for volume in volumes]
        service.restart()
        for volume in volumes:
            volume.fill(1)
        new = [await service.back_up(volume) for volume in volumes]
        assert all(each.uploaded_bytes < each.stored_bytes for each in new)
        assert await service.repository.list_ids() == {each.id for each in old + new}

        # These make the listing of one series longer than a page.
        series = min(series_of(each.id) for each in old)
        for start in range(0, 1020, 20):
            await gather_or_cancel(store.put(f"data-{series}/pack-{start + n:032x}", b"x") for n in range(20))
        assert len(await service.repository.list_objects(series)) == 1020 + 8

        for backup in old:
            await service.repository.delete_index(backup.id)
        await service.collect(2)
        for backup, volume in zip(new, volumes, strict=True):
            assert len(await service.repository.list_objects(series_of(backup.id))) == 5
            assert await service.restores_to(backup, volume.pieces())
            await service.repository.delete_index(backup.id)
        await service.collect(2)
        assert not [page async for page in list_pages(store)]
