"""The timeout that the waiting helpers of tests raise, and a condition that several of them wait for."""

from pathlib import Path

_LISTENING = "00010000"
"""The flags of a listening socket in /proc/net/unix (`__SO_ACCEPTCON`)."""


class WaitTimeout(AssertionError):
    """A process or cluster did not reach a state in time, which a busy machine can cause.

    A test that fails only with this error is retried once (`tests.runner.retry`). Use a plain `assert` when waiting for
    data to become equal: data that stays wrong is a fault of the product and must not be retried.
    """


def is_listening(path: Path) -> bool:
    """Return whether a Unix socket in this network namespace listens at `path`, without connecting to it.

    The existence of the file does not show that: `bind` creates it, and connections are refused until `listen`.
    """
    rows = (line.split(maxsplit=7) for line in Path("/proc/net/unix").read_text(errors="replace").splitlines())
    return any(row[3] == _LISTENING and row[7:] == [str(path)] for row in rows)
