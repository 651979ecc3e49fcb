"""The life of a task, from the request to its end.

- `manager` validates requests and stores them as tasks, with the help of `sources` and `repetition`.
  `instant_restores` serves the requests about a volume that is still being filled.
  `namespace_limit` limits the backups of a namespace that uses too much of the store.
- `runner` takes each task through its steps.
- `supervisor` stops the tasks that are stuck or hold space that applications need, which `snapshot_space` measures.
- `catalog` lists the backups for clients as `messages`. `latest` selects those that show their health.
"""
