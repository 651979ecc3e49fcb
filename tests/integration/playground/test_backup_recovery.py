"""Attack a versioned bucket of a real S3 server, and recover its backups by the guide."""

import asyncio
import io
import json
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from typer.testing import CliRunner

from curve_storage.cli.bucket_recovery import has_wrong_times
from curve_storage.cli.main import app
from curve_storage.errors import Corruption, FailedPrecondition, PermissionDenied
from curve_storage.objectstore.location import open_store
from curve_storage.objectstore.s3_versions import Version, VersionedBucket
from curve_storage.snapshotclone.maintenance.missing_backups import check_backups
from curve_storage.snapshotclone.store import metadata_store, repository
from testkit.docs.documents import curve_arguments
from tests.integration.fs.cluster import KEYS
from tests.support.s3_server import s3_server, versioning_s3_server
from tests.unit.snapshotclone.rig import Service, Volume
from tests.unit.snapshotclone.test_catalog import catalog_of

LOCATION = "s3://backups/curve"
CREDENTIALS = {"access_key_id": KEYS["AWS_ACCESS_KEY_ID"], "secret_access_key": KEYS["AWS_SECRET_ACCESS_KEY"]}
pytestmark = pytest.mark.timeout(300)


@pytest.fixture
def options(tmp_path: Path) -> Iterator[dict[str, str]]:
    with versioning_s3_server(tmp_path) as endpoint:
        yield {"endpoint": endpoint, **CREDENTIALS}


async def create_bucket(options: dict[str, str], *, versioning: bool) -> None:
    """Create the bucket with curl, whose signatures do not depend on the code under test."""
    enable = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
    for path, body in [("", ""), ("?versioning=", enable)][: 1 + versioning]:
        curl = await asyncio.create_subprocess_exec(
            "curl", "-fsS", "-X", "PUT", "--aws-sigv4", "aws:amz:us-east-1:s3", "-u", ":".join(CREDENTIALS.values()),
            "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD", "--data", body, f"{options['endpoint']}/backups{path}",
        )  # fmt: skip
        assert await curl.wait() == 0


async def take_time() -> datetime:
    """Return a time that separates earlier from later versions, whose times have a resolution of a second."""
    await asyncio.sleep(1.1)
    time = datetime.now(UTC)
    await asyncio.sleep(1.1)
    return time


async def recover(options: dict[str, str], time: datetime, *more: str, **variables: str) -> Any:
    """Run the guide's command, and return its result or raise its error."""
    (command,) = curve_arguments("manage-backups", "Protect backups against an attacker")
    arguments = [*command, "--at", time.isoformat(), "--endpoint", options["endpoint"], "-o", "json", *more]
    done = await asyncio.to_thread(CliRunner().invoke, app, arguments, env=KEYS | variables, catch_exceptions=False)
    return json.loads(done.stdout)


async def test_deleted_and_overwritten_backups_come_back_and_later_ones_stay(options: dict[str, str]) -> None:
    await create_bucket(options, versioning=True)
    service = Service(store := open_store(LOCATION, repository.PREFIX, options))
    etcd_objects = open_store(LOCATION, metadata_store.PREFIX, options)
    metadata = metadata_store.MetadataStore(etcd_objects, 60, lambda: service.sealer)
    manifest = await metadata.upload(io.BytesIO(b"etcd"), service.sealer, "own", 1, 1)
    volume = Volume()
    volume.fill(0, 1)
    expired = await service.back_up(volume)
    monday, monday_pieces = await service.back_up(volume), volume.pieces()
    await service.delete(expired)
    volume.fill(2)
    tuesday = await service.back_up(volume)
    before_attack = await take_time()

    objects = [name for name, _ in await store.listing("")]
    await store.delete([name for name in objects if "/pack-" not in name and name != f"index/{tuesday.id}"])
    await etcd_objects.clear()
    for name in 3 * [name for name in objects if "/pack-" in name]:
        await store.put(name, b"pay the ransom")
    await check_backups(service.context)
    assert await catalog_of(service).list_damaged() == {monday.id}
    with pytest.raises(Corruption):
        await service.restores_to(tuesday, volume.pieces())
    (other := Volume(2)).fill(0)
    later = await service.back_up(other)

    planned = await recover(options, before_attack, "--dry-run")
    assert planned["recovered_indexes"] == 1 and planned["recovered_objects"] == planned["objects"] - 1
    assert await recover(options, before_attack) == planned
    assert (await recover(options, before_attack))["recovered_objects"] == 0
    new_cluster = Service(store, cluster_id="new")
    assert await new_cluster.repository.list_ids() == {monday.id, tuesday.id, later.id}
    for backup, pieces in ((monday, monday_pieces), (tuesday, volume.pieces()), (later, other.pieces())):
        assert await new_cluster.restores_to(backup, pieces)
    await metadata.download(manifest, restored := io.BytesIO())
    assert restored.getvalue() == b"etcd"
    await service.collect()
    assert not await catalog_of(service).list_damaged()

    async with aiohttp.ClientSession() as session:
        whole, paged = [
            [each async for each in VersionedBucket(session, LOCATION, options, size).list_objects("volume-backups/")]
            for size in (1000, 3)
        ]
    assert set(map(frozenset, paged)) == set(map(frozenset, whole)) and max(map(len, whole)) == 5


async def test_bucket_without_versions_and_wrong_credentials_are_reported(tmp_path: Path) -> None:
    with s3_server(tmp_path) as endpoint:
        await create_bucket(options := {"endpoint": endpoint, **CREDENTIALS}, versioning=False)
        await Service(open_store(LOCATION, repository.PREFIX, options)).back_up(Volume())
        with pytest.raises(FailedPrecondition, match="keeps no versions"):
            await recover(options, datetime.now(UTC))
        with pytest.raises(PermissionDenied, match="SignatureDoesNotMatch"):
            await recover(options, datetime.now(UTC), AWS_SECRET_ACCESS_KEY="wrong")


def test_server_that_dates_a_deletion_before_the_object_is_noticed() -> None:
    noon = datetime(2027, 1, 31, 12, tzinfo=UTC)
    deletion = Version("name", "2", noon, is_current=True, content=None)
    for hours, expected in ((-1, False), (1, True)):
        written = Version("name", "1", noon + timedelta(hours=hours), is_current=False, content=("etag", "1"))
        assert has_wrong_times([written, deletion]) == expected
