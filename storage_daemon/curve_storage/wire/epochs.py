"""Choose a volume's next *epoch*, the number by which its copysets reject earlier writers.

A new epoch must exceed all earlier ones, including those of which no record is left. It has two halves of 32 bits:

- The lower half rises when the volume passes to another writer. It is at least the wall time in seconds, which puts it
  above the epochs that etcd may have lost unnoticed. That requires a correct clock.
- The upper half, the *era*, rises when copysets may have lost their epochs too, as in a rescue. That fences all writers
  of the same era, whatever the clock says. It is at least the wall time as well, in case an era itself was lost.

For example, written as (era, lower half):

    Wall time  Event                                        Epoch
    500        The volume is attached                       (0, 500)
    900        It is attached again; no record survives     (0, 900)
    700        A rescue, with a clock that is behind        (700, 0)
    710        It is attached again                         (700, 710)

Epochs of different volumes cannot be compared. Every new volume begins in era 0, even if it is a copy.
"""

from typing import Final

_ERA_SHIFT: Final = 32


def next_epoch(previous: int, now: int) -> int:
    """Return the successor of an epoch within its era. `now` is the wall time in seconds."""
    era = previous >> _ERA_SHIFT
    return max(previous + 1, era << _ERA_SHIFT | now)


def next_epoch_after_loss(highest_known: int, now: int) -> int:
    """Return the first epoch of a new era. `now` is the wall time in seconds, or 0 for a caller without a clock."""
    era = highest_known >> _ERA_SHIFT
    return max(era + 1, now) << _ERA_SHIFT
