"""Ring buffers and the capacity forecast."""

import pytest

from curve_storage.dashboard.history import Forecast, History, Points, forecast


def test_measurements_of_one_step_are_averaged_without_the_missing_ones() -> None:
    history = History(2)
    for time, row in ((600, [1, None]), (605, [2, 8]), (610, [6, None])):
        history.add(time - 5, time, row)
    assert history.read("15m") == Points([600, 605, 610], [[1, 2, 6], [None, 8, None]])
    assert history.read("24h") == Points([600], [[3], [8]])


def test_a_gap_does_not_show_the_values_of_the_previous_round() -> None:
    history = History(1)
    history.add(0, 5, [1])
    history.add(5, 2000, [1])
    history.add(2015, 2020, [2])
    assert history.read("15m").columns == [[1] * 176 + [None, None, 2, 2]]


def test_history_restarts_when_the_clock_is_set_back() -> None:
    history = History(1)
    assert history.read("15m") == Points([], [[]])
    history.add(995, 1000, [1])
    history.add(495, 500, [2])
    assert history.read("15m") == Points([500], [[2]])


def test_forecast_needs_history_and_growth() -> None:
    times = list(range(0, 660, 60))
    assert forecast(Points(times[:3], [[1, 2, 3]]), 100) is None
    assert forecast(Points(times, [[5] * 11]), 100) == Forecast(None, 600)
    assert forecast(Points(times, [list(range(11))]), 100) == Forecast(pytest.approx(90 * 60), 600)
