"""Run the guide to backups against a real S3 server, destroying the cluster between the backup and the restore."""

import json
import os
import random
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest

from curve_storage.block.client.volume import BlockVolume
from curve_storage.playground import Playground, PlaygroundOptions
from curve_storage.playground.processes import kill
from curve_storage.proto import backups_pb2 as pb
from curve_storage.units import CHUNK_SIZE
from testkit.docs.documents import curve_arguments
from tests.integration.fs.cluster import KEYS
from tests.integration.playground.backup_harness import Site, image, ref, until
from tests.support.s3_server import s3_server

pytestmark = [pytest.mark.etcd, pytest.mark.timeout(600)]
OPTIONS = PlaygroundOptions(chunkservers=1, sparse=True, volumehost=False)


async def test_killed_upload_resumes_and_a_new_cluster_restores_it_from_the_bucket(
    playground: Playground, curve: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps = curve_arguments("manage-backups", "Block volumes")
    create, verify, find, restore, show, restore_instantly, show_instant, delete, restore_partial = steps
    with s3_server(tmp_path) as endpoint:
        for name, value in {**KEYS, "AWS_ENDPOINT_URL": endpoint}.items():
            monkeypatch.setenv(name, value)
        options = replace(OPTIONS, backup_store="s3://bucket/site")
        await playground.up(options, timeout=180)
        site = Site(playground, tmp_path / "bucket/site")
        content = await site.create("/db", image(*range(24)))
        whole = random.randbytes(CHUNK_SIZE)
        volume = await BlockVolume.open(site.cluster, path="/db", timeout=60)
        await volume.write(63 * CHUNK_SIZE, whole)
        await volume.close()

        first = await site.client.rpc.Create(pb.CreateBackupRequest(volume=ref("/db"), name="sunday"))
        await until(lambda: site.files("data-*/*"))
        kill([playground.identity("snapshotclone")])
        assert not site.files("index/*")
        await playground.up(options, timeout=180)
        await site.client.wait(first.id)
        content |= await site.write("/db", image(5))
        print(curve(*create).stdout, curve(*verify).stdout, curve("backup", "tasks").stdout)
        assert curve(*create, check=False).returncode == 5
        assert len(site.files("index/*")) == 2 and not await site.snapshots()
        with urlopen(f"http://{site.layout.address('snapshotclone.http')}/metrics") as page:  # noqa: ASYNC210
            assert b'curve_snapshotclone_finished_tasks_total{kind="backup",result="done"} 2.0' in page.read()
        await site.cluster.close()

        kill(playground.processes())
        await playground.down(delete=True)
        await playground.up(options, timeout=180)
        site = Site(playground, site.store)
        assert not await site.volumes()
        listing = curve(*find).stdout
        assert "/db@monday" in listing and "sunday" not in listing
        (latest,) = json.loads(curve("backup", "list", "--latest", "-o", "json").stdout)
        assert latest["labels"] == {"team": "shop"}
        print(listing, curve(*restore).stdout, curve(*show).stdout)
        await site.check("/restored/db", content)
        task = json.loads(curve(*restore_instantly, "-o", "json").stdout)
        print(curve(*show_instant).stdout)
        await site.check("/instant/db", content)
        await site.client.wait(task["id"])
        volume = await BlockVolume.open(site.cluster, path="/restored/db", timeout=60)
        assert await volume.read(63 * CHUNK_SIZE, CHUNK_SIZE) == whole
        await volume.close()
        await site.cluster.close()

        curve("backup", "delete", first.id)
        os.unlink(victim := min(site.files("data-*/pack-*"), key=lambda file: file.stat().st_size))
        damaged = curve(*verify, check=False)
        assert damaged.returncode == 8 and victim.name in damaged.stdout and "1 of its" in damaged.stdout
        rest = curve(*restore_partial, check=False)
        assert rest.returncode == 8 and f"bytes {5 * CHUNK_SIZE} to " in rest.stdout and victim.name in rest.stdout
        curve(*delete)
        assert not site.files("index/*")
