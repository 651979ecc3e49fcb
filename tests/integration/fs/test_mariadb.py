"""MariaDB keeps exactly its committed transactions when its node is lost while its files are being compacted."""

import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from curve_storage.client.cluster import Cluster
from curve_storage.fs.admin import eviction, lifecycle, paths
from curve_storage.fuse.mount import unmount
from curve_storage.units import GiB
from testkit.databases.mariadb import MariaDb
from testkit.playground.fs_cluster import volume_store
from tests.integration.fs.cluster import KEYS, FsPlayground, MountedFilesystem, until
from tests.integration.fs.test_disk_cache import folder_of
from tests.integration.fs.test_reboot import lose_mount

pytestmark = [
    pytest.mark.etcd,
    pytest.mark.root,
    pytest.mark.timeout(900),
    pytest.mark.slow,
]

MDS = {"over_provisioning": 4}
SCHEMA = """
create table item (batch int, number int, payload text, primary key (batch, number), key (number));
create table total (batches int);
insert into total values (0);
set global innodb_max_dirty_pages_pct = 0;  -- Pages are then written continuously, and not only the log.
"""
PAYLOAD = "repeat(md5(concat(batch, '/', number)), 10)"


@pytest.fixture(scope="module")
def files(own_files: FsPlayground) -> Iterator[FsPlayground]:
    with own_files.worker_configured(compaction_threshold=2, idle_seconds=1):
        yield own_files


@pytest.fixture(params=["s3", "volume"])
def mounted(files: FsPlayground, request: pytest.FixtureRequest) -> Iterator[MountedFilesystem]:
    if request.param == "s3":
        options = {"endpoint": request.getfixturevalue("s3"), **{key.lower(): value for key, value in KEYS.items()}}
        with files.made("on-s3", "s3://bucket/mariadb", options) as made:
            yield made
    else:
        with volume_store(files.playground.layout(), "store", GiB) as store, files.made("on-volume", store) as made:
            yield made


def row_count(batch: int) -> int:
    """Most commits are small enough to be stored with the metadata, and every fifth needs an object."""
    return 2 if batch % 5 else 100


def transaction(batch: int) -> str:
    """Return statements that commit a batch of rows and then print its number."""
    rows = f"select *, {PAYLOAD} from (select {batch} batch, seq number from seq_1_to_{row_count(batch)}) numbers"
    return f"begin; insert into item {rows}; update total set batches = batches + 1; commit; select {batch};\n"


def verify(database: MariaDb) -> int:
    """Check that the batches from 1 to some number are complete and that no others exist. Return that number."""
    count = int(database.query("select batches from total")[0][0])
    found = database.query(f"select batch, count(*), sum(payload = binary {PAYLOAD}) from item group by 1 order by 1")
    assert [list(map(int, row)) for row in found] == [[n, row_count(n), row_count(n)] for n in range(1, count + 1)]
    assert [row[-1] for row in database.query("check table item, total extended")] == ["OK", "OK"]
    return count


def lose_node(files: FsPlayground, mounted: MountedFilesystem, server: subprocess.Popen[bytes]) -> None:
    """Kill the server and the first mount, destroy all that the mount has on the node's disk, and fence it."""
    process = files.data_process(mounted.one)
    state = folder_of(files, mounted.one)
    # The data process stops first, so that it cannot flush the files that the dying server closes.
    os.kill(process, signal.SIGSTOP)
    server.kill()
    lose_mount(files, process)
    server.wait(60)
    unmount(mounted.one, lazy=True)
    shutil.rmtree(state)
    files.on_cluster(lambda cluster: eviction.release(cluster, mounted.name, int(state.name, 16)))


def test_mariadb_loses_no_acknowledged_commit_with_its_node(
    files: FsPlayground, mounted: MountedFilesystem, tmp_path: Path
) -> None:
    database = MariaDb(files.folder / f"{mounted.name}-server")
    script = tmp_path / "load.sql"
    output = tmp_path / "load.out"
    script.write_text("".join(map(transaction, range(1, 100_000))))

    def acknowledged() -> int:
        return len(output.read_text().split())

    async def count_log_compactions(cluster: Cluster) -> int:
        async with lifecycle.admin_access(cluster, mounted.name) as (_, metadata):
            return (await paths.resolve(metadata, "data/ib_logfile0")).layout

    database.create(mounted.one / "data")
    with database.running(mounted.one / "data") as server:
        database.query(SCHEMA)
        with (
            script.open() as sql,
            output.open("w") as out,
            subprocess.Popen(database.client, stdin=sql, stdout=out) as load,
        ):
            try:
                until(lambda: acknowledged() >= 100, 300)
                before = files.on_cluster(count_log_compactions)
                until(lambda: files.on_cluster(count_log_compactions) > before, 300)
                assert load.poll() is None, "a transaction failed before the node was lost"
                lose_node(files, mounted, server)
                load.wait(60)
            finally:
                load.kill()
    # Recovery must not depend on objects that compaction has replaced or that the lost mount did not commit.
    files.curve("fs", "gc", mounted.name, "--now")
    with database.running(mounted.other / "data") as server:
        count = verify(database)
        print(f"{acknowledged()} commits acknowledged, {count} recovered, log compacted {before + 1} times")
        assert count - acknowledged() in (0, 1)
        database.query(transaction(count + 1))
        assert verify(database) == count + 1
        database.stop(server)
    files.curve("fs", "fsck", mounted.name, "--data")
