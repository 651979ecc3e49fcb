"""Helpers for asyncio that need no third-party package.

- `backoff`: the delays between the attempts of a retry loop.
- `eager`: coroutines that start immediately and get a task only if they have to wait.
- `fair_queue`: a queue in which a caller with many requests delays only its own.
- `pacing`: long computations in steps, so that they do not stall the event loop.
- `repeat`: background loops that survive exceptions and report hangs.
- `sharded_dict`: a dictionary for millions of items.
- `sweeper`: a loop that removes outdated entries while a table has any.
- `tasks`: sets of background tasks, and ways to run several coroutines concurrently.
"""
