"""The files that the benchmark `many_files` generates are a valid file system."""

from typing import Any

from curve_storage.fs.admin import fsck
from curve_storage.fs.protocol.requests.quotas import CreateQuotaDirectory, GetQuotaDirectory
from testkit.workloads import generated_files


async def test_generated_files_pass_the_file_system_check(world: Any, worker: Any) -> None:
    await worker.do(CreateQuotaDirectory(b"large", 0o777, 1, 0, 0))
    generated_files.generate(world.engine, 1, 1010, world.store)
    report = await fsck.check_filesystem(worker.metadata, world.stores(), read_data=True)
    assert (report.objects, report.problems) == (101, 0)
    assert (await worker.ask(GetQuotaDirectory(b"large"))).quota_dir.usage.files == 1013
