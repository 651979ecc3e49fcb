"""A host that ends in the middle of an upgrade leaves a data process that withholds its errors."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from curve_storage.volumehost.attachment import Attachment
from curve_storage.volumehost.volume_process import VolumeProcess, parse_arguments


def process(folder: Path, *more: str) -> Any:
    return VolumeProcess(parse_arguments(["--control", str(folder / "c"), "--descriptor=9", "--volume-id=1", *more]))


async def found(served: Any) -> Mock:
    async def ask(operation: str, **_: float) -> Any:
        return (await served._handle({"op": operation}))[0]

    return Mock(report=await ask("ping"), ask=ask, end=AsyncMock())


@pytest.mark.parametrize("withheld", [0, 2])
async def test_the_next_host_lets_it_answer_again_or_has_its_requests_repeated(tmp_path: Path, withheld: int) -> None:
    serving = process(tmp_path)
    serving._serving()
    serving._session = Mock(withheld=withheld)
    await serving._handle({"op": "prepare"})
    new, old = await found(process(tmp_path, "--takeover", "--standby")), await found(serving)
    attachment: Any = Attachment(Mock(), Mock(path="/a"))
    attachment._find_processes = AsyncMock(return_value=[new, old])
    attachment._supervise = attachment._observe = Mock()
    await attachment._adopt()
    assert attachment.process is old and new.kill.called
    assert not serving._session.withhold_errors
    assert old.kill.called == bool(withheld)
