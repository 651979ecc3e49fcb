"""The timeout that the waiting helpers of tests raise."""


class WaitTimeout(AssertionError):
    """A process or cluster did not reach a state in time, which a busy machine can cause.

    A test that fails only with this error is retried once (`tests.runner.retry`). Use a plain `assert` when waiting for
    data to become equal: data that stays wrong is a fault of the product and must not be retried.
    """
