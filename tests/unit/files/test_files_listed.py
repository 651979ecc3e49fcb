"""What a listing shows of extended attributes is believed for a second, but not against the mount's own changes."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from curve_storage.filemount.listed import Listed
from curve_storage.files.model import Inode


def inode(node: int, xattr_names: int = 0) -> Inode:
    return Inode(node, 0o100644, 0, 0, 1, 0, 0, 0, xattr_names=xattr_names)


@pytest.fixture
def clock() -> SimpleNamespace:
    clock = SimpleNamespace(time=10.0, monotonic=lambda: clock.time)
    return clock


def test_it_is_believed_for_a_second_from_the_question_and_then_forgotten(clock: SimpleNamespace) -> None:
    listed = Listed(clock)
    listed.learn([inode(2), inode(3, 7)], asked=9.5)
    assert [listed.has_none(node) for node in (2, 3, 4)] == [True, False, False]
    clock.time = 10.6
    assert not listed.has_none(2)
    listed.learn([inode(4)], asked=10.6)
    listed.learn([inode(4, 7)], asked=10.6)
    assert not listed._bare


def test_a_listing_that_overlaps_a_change_is_not_believed(clock: SimpleNamespace) -> None:
    listed = Listed(clock)
    listed.learn([inode(2)], asked=10.0)
    with listed.changing(2):
        assert not listed.has_none(2)
        clock.time = 10.2
        listed.learn([inode(2)], asked=10.1)
    assert not listed.has_none(2)
    listed.learn([inode(2)], asked=10.1)
    assert not listed.has_none(2)
