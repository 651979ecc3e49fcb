"""Test that errors name the input that the user gave or omitted."""

import os
import socket
from pathlib import Path
from typing import Any

import pytest

from curve_storage.cli.commands import filesystem_tools
from curve_storage.errors import CurveError, Unavailable
from curve_storage.objectstore.s3 import S3Store


@pytest.mark.parametrize("given", [{}, {"access_key_id": "me"}, {"secret_access_key": "secret"}])
async def test_missing_s3_credentials_error_names_the_variables_to_set(
    monkeypatch: pytest.MonkeyPatch, given: Any
) -> None:
    for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    with socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))
        nobody = f"http://127.0.0.1:{deaf.getsockname()[1]}"
        with pytest.raises(Unavailable, match=r"no credentials.*Set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"):
            await S3Store("bucket", "path", {"endpoint": nobody, "metadata_endpoint": nobody, **given}).put("x", b"")


@pytest.mark.parametrize("folder", ["missing", "file"])
def test_dump_write_error_names_the_output_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, folder: str) -> None:
    monkeypatch.chdir(tmp_path)
    Path("file").touch()
    Path("client.yaml").write_text("mds: ['127.0.0.1:1']")
    with pytest.raises(CurveError) as raised:
        filesystem_tools.dump("shared", Path(folder, "mine"), config=Path("client.yaml"))
    assert raised.value.where == f"{folder}/mine"
