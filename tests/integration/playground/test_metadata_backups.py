"""Test that the snapshotclone service backs up the metadata, and that it can be restored without the service."""

import asyncio
import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from curve_storage.playground.cluster import Playground, PlaygroundOptions
from curve_storage.playground.processes import kill

pytestmark = [pytest.mark.etcd, pytest.mark.timeout(600), pytest.mark.slow]
OPTIONS = {"chunkservers": 1, "sparse": True, "volumehost": False}


def test_metadata_is_backed_up_unasked_and_read_without_the_service(tmp_path: Path) -> None:
    """The MDS refuses an unneeded restore only after reading the whole backup, so the refusal validates it."""

    def curve(*arguments: str, status: int | None = 0) -> subprocess.CompletedProcess[str]:
        client = [] if "--service-config" in arguments else ["--config", str(layout.client_file)]
        command = [sys.executable, "-m", "curve_storage.cli.main", *arguments, *client]
        done = subprocess.run(command, capture_output=True, text=True, timeout=120)
        assert status in (None, done.returncode), done.stderr
        return done

    playground = Playground(tmp_path / "playground")
    try:
        layout = asyncio.run(playground.up(PlaygroundOptions(snapshotclone=True, **OPTIONS), timeout=180))
        assert "no backup target" in " ".join(curve("status").stdout.split())
        # On a busy machine, `doctor` may also warn of a slow disk, which changes its exit status.
        assert "no_backup_target" in curve("doctor", "--seconds=1", "-o", "json", status=None).stdout

        asyncio.run(playground.up(PlaygroundOptions(backup_store=str(tmp_path / "store")), timeout=180))
        assert any(json.loads(curve("status", "-o", "json").stdout)["backups"]["metadata"] for _ in range(30))
        curve("metadata", "backup")
        kill([playground.identity("snapshotclone")])

        config = ("--service-config", str(playground.directory / "config/snapshotclone.yaml"))
        newest, older = (each["name"] for each in json.loads(curve("metadata", "list", *config, "-o", "json").stdout))
        said = curve("metadata", "restore", *config, status=5).stderr
        assert newest in said and "--force" in said
        directory = tmp_path / "store/metadata-backups"
        shutil.copy(directory / f"{newest}.0", directory / f"{older}.0")
        assert f"{older}.0" in "".join(curve("metadata", "restore", older, *config, status=1).stderr.split())
    finally:
        asyncio.run(playground.down(delete=True))
