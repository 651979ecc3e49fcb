"""Tests that an older volume host reports, and does not touch, volumes attached by a newer one."""

import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from curve_storage.clock import SystemClock
from curve_storage.errors import NewerVersion
from curve_storage.system import mirrored_file
from curve_storage.volumehost.config import VolumeHostConfig
from curve_storage.volumehost.host import VolumeHost
from curve_storage.volumehost.state import Backend, Phase, StateStore, VolumeState
from tests.support.builds import previous_module

STATE = VolumeState(7, "/v", 3, Backend.LOOP, False, Phase.ATTACHED, size=1 << 30, generation=2)


def put(store: StateStore, **more: object) -> dict[Path, bytes]:
    store.save(STATE)
    data = mirrored_file.encode({**STATE.body(), **more})
    files = [store.directory(7) / name for name in ("state.json", "state.json.copy")]
    for file in files:
        file.write_bytes(data)
    return dict.fromkeys(files, data)


def test_unknown_state_fields_are_preserved_on_save(tmp_path: Path) -> None:
    store = StateStore(tmp_path)
    put(store, snapshot=4)
    state = store.load(7)
    assert state is not None and replace(state, newer={}) == STATE
    store.save(replace(state, size=2 << 30))
    body = mirrored_file.decode((tmp_path / "7" / "state.json").read_bytes())
    assert (body["snapshot"], body["size"]) == (4, 2 << 30) and "newer" not in body


@pytest.mark.medium
def test_previous_build_can_read_state_file(tmp_path: Path) -> None:
    StateStore(tmp_path).save(STATE)
    old = previous_module("volumehost.state").StateStore(tmp_path).load(7)
    assert (old.volume_id, old.epoch, old.generation) == (7, 3, 2)


async def test_volume_with_newer_state_format_is_left_untouched(tmp_path: Path) -> None:
    config = VolumeHostConfig(root=tmp_path, node="n")
    files = put(StateStore(config.volumes), version=9)
    keeper = subprocess.Popen(
        [sys.executable, "-m", "curve_storage.volumehost.keeper", "--socket", str(config.keeper)],
        stderr=subprocess.DEVNULL,
    )
    host = VolumeHost(config, SystemClock())
    try:
        await host.start()
        with pytest.raises(NewerVersion, match="Run a newer volume host on this node"):
            await host.attach(7, "/v", 3, Backend.LOOP, read_only=False)
        with pytest.raises(NewerVersion, match="format 9"):
            await host.detach(7, force=True)
        assert {file: file.read_bytes() for file in files} == files
    finally:
        await host.stop()
        keeper.terminate()
        keeper.wait(10)
