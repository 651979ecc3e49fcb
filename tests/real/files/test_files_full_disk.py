"""Others fill the disk of a metaserver's replicas."""

from __future__ import annotations

import os
import shutil
import subprocess
from contextlib import suppress

import pytest
from files_cluster import Files, Mounted, until
from test_files_tools import settle

from curve_storage.cli.playground.processes import alive
from curve_storage.units import MiB

pytestmark = [pytest.mark.etcd, pytest.mark.root, pytest.mark.timeout(600)]


@pytest.mark.turns(3, "storage_daemon/curve_storage/metaserver")
def test_a_metaserver_waits_for_space_and_then_has_everything(files: Files, mounted: Mounted) -> None:
    layout, folder = files.playground.layout(), files.playground.directory / "metaserver1" / "copysets"
    log, aside = layout.logs / "metaserver1.log", folder.with_name("aside")
    files.curve("scheduler", "disable", "leader")
    files.kill("metaserver1")
    folder.rename(aside)
    folder.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=200m", "small", folder], check=True)
    try:
        shutil.copytree(aside, folder, dirs_exist_ok=True)
        files.heal()
        process, values = files.playground.identity("metaserver1"), []

        def set_one() -> bool:
            values.append(os.urandom(60_000))
            os.setxattr(mounted.one, f"user.{len(values) - 1}", values[-1])
            settle(mounted.one)
            return "this replica waits" in log.read_text()

        def have_it_lead() -> None:
            """Of the two that run, it alone has the newest entry."""
            files.kill("metaserver2")
            set_one()
            files.kill("metaserver3")
            files.playground.start_missing(layout, leave=["metaserver3"])
            set_one()

        have_it_lead()
        files.heal()
        with suppress(OSError), open(folder / "filler", "wb", buffering=0) as filler:
            while True:
                filler.write(bytes(MiB))
        until(lambda: any(set_one() for _ in range(50)))
        for _ in range(20):
            set_one()
        (folder / "filler").unlink()
        until(lambda: "the replica goes on" in log.read_text())
        assert alive(process)
        assert "asked to lead" in log.read_text()
        have_it_lead()
        assert [os.getxattr(mounted.other, f"user.{number}") for number in range(len(values))] == values
    finally:
        files.kill("metaserver1")
        shutil.rmtree(aside)
        shutil.copytree(folder, aside, ignore=shutil.ignore_patterns("filler"))
        subprocess.run(["umount", "--lazy", folder], check=True)
        folder.rmdir()
        aside.rename(folder)
        files.curve("scheduler", "enable", "leader")
