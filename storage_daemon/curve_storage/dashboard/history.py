"""The recent values of time series, in a fixed amount of memory, and a forecast from them."""

import math
import statistics
from array import array
from collections.abc import Sequence
from dataclasses import dataclass

RANGES = {"15m": (5, 180), "24h": (60, 1440)}
"""The seconds per point and the number of points, by the name of the time range."""
MIN_FORECAST_POINTS = 10


@dataclass(frozen=True)
class Points:
    """The data of a chart: Unix times, and one column of values for each quantity, with None where not measured."""

    times: list[int]
    columns: list[list[float | None]]


class _Ring:
    """The latest `length` rows of `width` 32-bit floats. Each row is the average of `step` seconds.

    Time is divided into *slots* of `step` seconds. The row of a slot is stored at `slot % length`, where it overwrites
    the oldest one. NaN stands for a value that was not measured.
    """

    def __init__(self, step: int, length: int, width: int) -> None:
        self._step = step
        self._length = length
        self._width = width
        self._values = array("f", [math.nan]) * (length * width)
        # How many measurements each column of the newest row averages.
        self._counts = [0] * width
        # The slots of the first and the newest row. A slot is a Unix time divided by `step`, and -1 means none.
        self._first = self._last = -1

    def add(self, start: float, end: float, row: Sequence[float | None]) -> None:
        """Record values that were measured from `start` to `end`. Slots that were skipped before that stay empty."""
        first, last = int(start // self._step), int(end // self._step)
        # For the first row, or after the clock was set back, forget all slots and start again with the slot `last`.
        if self._first < 0 or last < self._last:
            self._first = last
            self._last = last - 1
        if last == self._last:
            self._merge(row)
        # Overwrite every slot after the newest one, but go round the ring at most once. For example, if the newest slot
        # is 10 and the measurement covers 13 to 14, then 11 and 12 are emptied, and 13 and 14 both get the values.
        for slot in range(max(self._last, last - self._length) + 1, last + 1):
            self._last = slot
            self._counts = [0] * self._width
            self._merge(row if slot >= first else [None] * self._width)

    def _merge(self, row: Sequence[float | None]) -> None:
        """Average values into the newest row. A column without any measurement is NaN."""
        offset = self._last % self._length * self._width
        for column, value in enumerate(row):
            count = self._counts[column]
            index = offset + column
            if value is not None:
                self._values[index] = (self._values[index] * count + value) / (count + 1) if count else value
                self._counts[column] += 1
            elif not count:
                self._values[index] = math.nan

    def read(self) -> Points:
        slots = range(max(self._first, self._last - self._length + 1, 0), self._last + 1)
        offsets = [slot % self._length * self._width for slot in slots]
        columns = [[_shorten(self._values[offset + column]) for offset in offsets] for column in range(self._width)]
        return Points([slot * self._step for slot in slots], columns)


def _shorten(value: float) -> float | None:
    """Return None for NaN, and otherwise only the digits that a 32-bit float really has."""
    return None if math.isnan(value) else float(f"{value:.7g}")


class History:
    """The recent values of `width` quantities of one object, kept for each time range that the charts offer."""

    def __init__(self, width: int) -> None:
        self._rings = {name: _Ring(step, length, width) for name, (step, length) in RANGES.items()}

    def add(self, start: float, end: float, row: Sequence[float | None]) -> None:
        """Record the values that were measured between two Unix times."""
        for ring in self._rings.values():
            ring.add(start, end, row)

    def read(self, time_range: str) -> Points:
        return self._rings[time_range].read()


@dataclass(frozen=True)
class Forecast:
    """When a capacity will be used up, or None if its use is not growing, and how much history that is based on."""

    full_in_seconds: float | None
    history_seconds: float


def forecast(used: Points, capacity: float) -> Forecast | None:
    """Estimate when `capacity` will be used up, by extrapolating the usage in the first column linearly.

    Return None if there are too few measurements.
    """
    known = [(time, value) for time, value in zip(used.times, used.columns[0], strict=True) if value is not None]
    if len(known) < MIN_FORECAST_POINTS:
        return None
    times, values = zip(*known, strict=True)
    slope = statistics.linear_regression(times, values).slope
    is_growing = slope > 0 and values[-1] > values[0]
    return Forecast(max(capacity - values[-1], 0) / slope if is_growing else None, times[-1] - times[0])
