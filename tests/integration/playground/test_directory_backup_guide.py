"""Run the guide to backups of shared files on real mounts and a real S3 server, and restore in a new cluster."""

import asyncio
import json
import os
import shutil
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from curve_storage.playground import Playground, PlaygroundOptions
from curve_storage.playground.processes import kill
from curve_storage.snapshotclone.store.repository import PREFIX
from curve_storage.units import MiB
from testkit.docs.documents import curve_arguments
from tests.integration.fs.cluster import KEYS, LOG_SIZE, until
from tests.integration.playground.sample_tree import describe, populate
from tests.support.s3_server import s3_server

pytestmark = [
    pytest.mark.etcd,
    pytest.mark.timeout(600),
    pytest.mark.slow,
    pytest.mark.skipif(os.geteuid() != 0, reason="mounting needs root"),
]
OPTIONS = PlaygroundOptions(chunkservers=1, sparse=True, files=True, log_size=LOG_SIZE)


def test_killed_upload_resumes_and_a_new_cluster_restores_the_files_from_the_bucket(
    playground: Playground, curve: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps = curve_arguments("manage-backups", "Shared files")
    create, verify, snapshot, create_all, find, restore, usage, delete = steps
    options = replace(OPTIONS, backup_store="s3://bucket/site")
    bucket = tmp_path / "bucket/site" / PREFIX
    (mount := tmp_path / "mnt").mkdir()

    def start(store: str) -> None:
        asyncio.run(playground.up(options, timeout=180))
        curve("fs", "create", "shared")
        curve("fs", "partitions", "shared", "--add", "1")
        curve("fs", "store", "add", "shared", store, "--endpoint", endpoint)
        curve("fs", "mount", "shared", str(mount))

    with s3_server(tmp_path) as endpoint:
        for name, value in {**KEYS, "AWS_ENDPOINT_URL": endpoint}.items():
            monkeypatch.setenv(name, value)
        start("s3://bucket/old-files")
        (mount / "loose").write_text("outside")
        curve("fs", "quota", "shared", "--directory", "reports", "--size", "1Gi", "--files", "1000")
        populate(mount / "reports")
        monday = describe(mount / "reports")
        service = playground.identity("snapshotclone")

        with ThreadPoolExecutor() as background:
            creating = background.submit(curve, *create)
            until(lambda: any(bucket.glob("data-*/*")) or (creating.done() and creating.result()))
            kill([service])
            assert not any(bucket.glob("index/*"))
            (mount / "reports/large").rename(mount / "reports/a/moved")
            (mount / "reports/a/b/150").write_text("changed")
            asyncio.run(playground.up(options, timeout=180))
            print(creating.result().stdout, curve(*verify).stdout)
        tuesday = describe(mount / "reports")
        curve(*snapshot)
        _, second = json.loads(curve(*create_all, "-o", "json").stdout)
        assert second["uploaded_bytes"] < 5 * MiB and second["stored_bytes"] > 41 * MiB

        assert not asyncio.run(playground.down(delete=True))
        shutil.rmtree(tmp_path / "bucket/old-files")
        start("s3://bucket/new-files")
        assert not os.listdir(mount)
        print(curve(*find).stdout, curve(*restore).stdout, curve(*usage).stdout)
        assert describe(mount / "restored") == monday
        assert (mount / "restored/sparse").stat().st_blocks * 512 < MiB
        assert os.statvfs(mount / "restored").f_files == 1000

        curve(*delete)
        curve("backup", "restore", second["id"], "shared/second", "--files", "2000")
        assert describe(mount / "second") == tuesday and os.statvfs(mount / "second").f_files == 2000
        curve("backup", "restore", "shared/@tuesday", "shared/rest")
        assert [(each.name, each.read_text()) for each in (mount / "rest").iterdir()] == [("loose", "outside")]
        curve("backup", "delete", "shared/@tuesday")

        os.unlink(victim := max(bucket.glob("data-*/pack-*"), key=lambda file: file.stat().st_size))
        damaged = curve("backup", "verify", second["id"], check=False)
        assert damaged.returncode == 8 and victim.name in damaged.stdout
        curve("backup", "delete", second["id"])
        assert not any(bucket.glob("index/*"))
