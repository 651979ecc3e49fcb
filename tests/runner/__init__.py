"""The test runner behind `make test`, `make test-long` and `make e2e`.

`suite` runs the stages, `sharding` selects a subset of the slow tests, `retry` decides which failures are retried,
`seeds` derives new simulation seeds, and `background` runs a CPU-bound stage concurrently with the others.
"""
