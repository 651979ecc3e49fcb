"""Test how `curve backup create` handles a snapshot that outlasts the call."""

from unittest.mock import AsyncMock

import pytest

from curve_storage.cli.commands.backup import _start_backup
from curve_storage.errors import Unavailable
from curve_storage.proto import backups_pb2 as pb


async def test_only_a_running_backup_of_the_same_name_is_followed() -> None:
    client = AsyncMock()
    request = pb.CreateBackupRequest(directory="shared/a", name="daily")
    client.rpc.Create.side_effect = Unavailable("the backup has not started yet")
    client.list_backups.return_value = listed = [pb.Backup(id="old", state=pb.STATE_FAILED)]
    with pytest.raises(Unavailable):
        await _start_backup(client, request)
    listed.append(pb.Backup(id="new", state=pb.STATE_RUNNING))
    assert (await _start_backup(client, request)).id == "new"
    client.list_backups.assert_awaited_with(volume_path="shared/a", name="daily")
