"""Test how the snapshotclone service removes the records of ended tasks, with a real MDS and etcd."""

import errno

import pytest

from curve_storage.snapshotclone.state.tasks import CLEAN_UP, ENDED, Task
from curve_storage.snapshotclone.steps.task_run import TaskRun
from curve_storage.snapshotclone.store.format import BackupHeader
from curve_storage.snapshotclone.tasks import runner
from tests.simulation.cluster.administrator import Administrator, run_scenario
from tests.simulation.cluster.snapshotclone import BackupService

pytestmark = pytest.mark.timeout(600)


def test_error_of_a_file_system_does_not_stop_the_expiry_of_other_tasks(monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail_like_a_file_system(run: TaskRun) -> None:
        raise OSError(errno.EIO, "I/O error")

    async def scenario(admin: Administrator) -> None:
        tasks = (await BackupService.start(admin)).runner
        # The task that cannot be cleaned up is the older one, so it is handled first.
        await tasks.submit(Task(id="files", kind="backup", source=BackupHeader(id="", filesystem="fs"), step=ENDED))
        await tasks.submit(Task(id="volume", kind="backup", source=BackupHeader(id=""), step=ENDED))
        await tasks.expire(retention=0)
        assert [task.id for task in tasks.list_tasks()] == ["files"]

    monkeypatch.setitem(runner.DIRECTORY_STEPS["backup"], CLEAN_UP, fail_like_a_file_system)
    run_scenario(scenario)
