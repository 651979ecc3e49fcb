"""The test runner behind the test targets of the Makefile.

`tiers` and `areas` say which tests each target runs, and `suite` runs them. Three modules are plugins of pytest:
`markers` selects and skips tests, `virtual_time` lets them skip waits, and `retry` decides which failures are retried.
"""
