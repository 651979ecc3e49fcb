"""Mutations of the data plane of volume snapshots and clones."""

from typing import Any

import pytest

from curve_storage.block.chunkserver.copyset.layer_moves import Move
from curve_storage.block.chunkserver.copyset.layer_stack import PRESENT, LayerStack
from curve_storage.block.chunkserver.copyset.layer_table import LayerTable
from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.integrity.repair import Repairer
from tests.simulation.mutations.registry import LAYERS, SNAPSHOTS, mutation


def _stack_of(copyset: Copyset, file: int) -> LayerStack | None:
    stacks = copyset.layers.stacks.values()
    return next((stack for stack in stacks if any(layer.file == file for layer in stack.layers)), None)


@mutation("A write after a snapshot goes to the frozen file", SNAPSHOTS)
def snapshots_do_not_freeze_files(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LayerStack, "writable", lambda self, snapshots: len(self.layers) - 1)


@mutation("A bad block of a snapshot is repaired with the volume's present data", LAYERS)
def repair_ignores_the_view(patch: pytest.MonkeyPatch) -> None:
    original = Repairer.fetch

    async def fetch(self: Repairer, copyset: Copyset, file: int, first: int, count: int, **keys: Any) -> Any:
        stack = _stack_of(copyset, file)
        if stack is not None and (places := copyset.layers.locate(stack.chunk, stack.volume, PRESENT, 1 << first)):
            file = places[0][0]
        return await original(self, copyset, file, first, count, **keys)

    patch.setattr(Repairer, "fetch", fetch)


@mutation("Layers are merged although a snapshot separates them", LAYERS)
def layers_are_merged_over_a_snapshot(patch: pytest.MonkeyPatch) -> None:
    original = LayerTable.move

    def move(self: LayerTable, *arguments: Any) -> None:
        self._retained = lambda stack: []
        original(self, *arguments)
        del self._retained

    patch.setattr(LayerTable, "move", move)


@mutation("A merge overwrites blocks that were written after the leader read them", LAYERS)
def merges_overwrite_newer_writes(patch: pytest.MonkeyPatch) -> None:
    original = LayerTable.move

    def move(self: LayerTable, files: Any, command: Move, payload: memoryview) -> None:
        for layer in self.stacks[command.chunk].layers:
            if layer.file == command.source:
                layer.owned |= command.blocks
        original(self, files, command, payload)

    patch.setattr(LayerTable, "move", move)


@mutation("A deleted snapshot is overwritten although a clone still reads it", LAYERS)
def clones_do_not_retain_their_source(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LayerTable, "_retained", lambda self, stack: self.volumes[stack.volume].live)


@mutation("The blocks of a layer are taken from its file's single header, not from the checkpoint", LAYERS)
def layers_trust_their_header(patch: pytest.MonkeyPatch) -> None:
    original = Copyset.load

    def load(self: Copyset) -> None:
        original(self)
        for stack in self.layers.stacks.values():
            for layer in stack.layers:
                if layer.stored and (file := self.chunks.get(layer.file)) is not None:
                    more = file.written_mask & ~layer.stored
                    layer.assign(layer.owned | more, layer.data | more, layer.stored | more)

    patch.setattr(Copyset, "load", load)


@mutation("A chunk's version is the birth of its top layer", LAYERS)
def versions_are_taken_from_births(patch: pytest.MonkeyPatch) -> None:
    def version(self: LayerStack, view: int) -> int:
        births = [layer.birth for layer in self.layers] + ([self.origin.sn] if self.origin else [])
        return max((birth for birth in births if birth <= view), default=0)

    patch.setattr(LayerStack, "version", version)


@mutation("A write that waits for space marks the snapshot's copy of its blocks as bad", LAYERS)
def deferred_writes_mark_frozen_blocks(patch: pytest.MonkeyPatch) -> None:
    original = Copyset._mark_outdated

    def mark(self: Copyset, file: int, change: Any) -> None:
        stack = _stack_of(self, file)
        original(self, file if stack is None else stack.chunk, change)

    patch.setattr(Copyset, "_mark_outdated", mark)


@mutation("A write that overtakes its cut enters the snapshot", LAYERS)
def early_writes_do_not_cut(patch: pytest.MonkeyPatch) -> None:
    original = LayerTable._retained

    def retained(self: LayerTable, stack: LayerStack) -> list[int]:
        return [each for each in original(self, stack) if each < self.volumes[stack.volume].confirmed_sn]

    patch.setattr(LayerTable, "_retained", retained)
