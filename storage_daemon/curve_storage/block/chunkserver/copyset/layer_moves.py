"""Decide which blocks of a chunk should move to a lower layer. This module performs no I/O.

A chunk with snapshots is a *stack* of files, its *layers*, oldest first. A layer hides those below it for the blocks
that it *owns*. The lowest may be the *base*, the ordinary chunk file, whose file ID is the chunk's ID. Sets of blocks
are integers in which bit `b` stands for block `b`. Blocks move for two reasons:

- *Merging.* Once the snapshots between some layers have been deleted, those layers form a *tier*. Its blocks move into
  its lowest layer, and the others disappear.
- *Flattening.* A cloned chunk reads the blocks that no layer owns from its *origin*, the chunk that it was cloned from.
  Those blocks are copied into its base, after which it no longer depends on the origin.

The leader reads the blocks and proposes them in a MOVE command, so that the files change alike on all replicas.
"""

from collections.abc import Sequence
from typing import NamedTuple

from curve_storage.block.chunkserver.copyset.layer_stack import (
    LayerStack,
    Origin,
    first_view,
)
from curve_storage.block.chunkserver.disk.block_bitmap import ALL_BLOCKS


class Move(NamedTuple):
    """One step of merging or flattening a chunk.

    Attributes:
        source: The file ID of the layer that gives the blocks up, or 0 if they come from the origin.
        target: The file ID of the layer that takes them.
        blocks: The blocks that move.
        data: Those of them that must be copied. The others become zeros in the target.
    """

    chunk: int
    source: int
    target: int
    blocks: int
    data: int


def plan_move(stack: LayerStack, snapshots: Sequence[int]) -> Move | None:
    """Return the next step for a chunk, or None. `snapshots` are those whose data it must preserve, oldest first."""
    if stack.origin is not None:
        inherited = _inherited_blocks(stack, stack.origin, snapshots)
        # A clone that has overwritten all its blocks is flattened without being asked, because that copies nothing.
        if stack.origin.flatten or not inherited:
            return _plan_flatten(stack, inherited)
    return _plan_merge(stack, snapshots)


def _inherited_blocks(stack: LayerStack, origin: Origin, snapshots: Sequence[int]) -> int:
    """Return the blocks that a cloned chunk or any of its snapshots still reads from the origin."""
    # The first snapshot after the cloning, or else the present, sees the fewest layers, and so inherits the most.
    # `origin.sn` and `layer.birth` are the volume's snapshot numbers at the cloning and at the layer's creation.
    oldest_view = first_view(origin.sn, snapshots)
    hidden = 0
    for layer in stack.layers:
        if layer.birth <= oldest_view:
            hidden |= layer.owned
    return ALL_BLOCKS & ~hidden


def _plan_flatten(stack: LayerStack, inherited: int) -> Move:
    # The base takes all blocks that it does not own yet. Those that are not inherited become zeros there, which is safe
    # because a higher layer hides them from every reader.
    has_base = bool(stack.layers) and stack.layers[0].file == stack.chunk
    in_base = stack.layers[0].owned if has_base else 0
    return Move(stack.chunk, source=0, target=stack.chunk, blocks=ALL_BLOCKS & ~in_base, data=inherited)


def _plan_merge(stack: LayerStack, snapshots: Sequence[int]) -> Move | None:
    # Start at the top, so that a block that several layers of a tier own moves only once.
    for position in range(len(stack.layers) - 1, 0, -1):
        lowest = stack.tier_start(position, snapshots)
        if lowest < position:
            source = stack.layers[position]
            target = stack.layers[lowest]
            return Move(stack.chunk, source=source.file, target=target.file, blocks=source.owned, data=source.data)
    return None
