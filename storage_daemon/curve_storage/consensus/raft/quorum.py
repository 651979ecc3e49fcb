"""Quorum arithmetic for simple and joint memberships (dissertation §4.3)."""

from collections.abc import Callable, Container

from curve_storage.consensus.api import Membership


def majority_value(voters: tuple[int, ...], value: Callable[[int], int]) -> int:
    """Return the largest value, such as a log index, that a majority of `voters` has reached.

    `value` maps a member ID to its value. Without voters, the result is larger than any real value.
    """
    count = len(voters)
    if count == 3:
        # Find the median of three without sorting, because this runs for every acknowledgement.
        a = value(voters[0])
        b = value(voters[1])
        c = value(voters[2])
        if a > b:
            a, b = b, a
        return max(a, min(b, c))
    if count == 0:
        return 1 << 62
    return sorted(map(value, voters))[(count - 1) // 2]


def quorum_value(membership: Membership, value: Callable[[int], int]) -> int:
    """Return the largest value, such as a log index, that a quorum has reached. `value` maps a member ID to its value.

    A joint membership needs a majority of both voter sets.
    """
    reached = majority_value(membership.voters, value)
    if membership.outgoing:
        reached = min(reached, majority_value(membership.outgoing, value))
    return reached


def has_quorum(membership: Membership, granted: Container[int]) -> bool:
    return quorum_value(membership, lambda member_id: 1 if member_id in granted else 0) >= 1


def lost_quorum(membership: Membership, refused: Container[int]) -> bool:
    """Return whether the members outside `refused` can no longer form a quorum."""
    return quorum_value(membership, lambda member_id: 0 if member_id in refused else 1) < 1


def is_voter(membership: Membership, member_id: int) -> bool:
    return member_id in membership.voters or member_id in membership.outgoing
