"""The test runner behind the test targets of the Makefile.

`tiers` says which tests each target runs, `suite` runs them, and `retry` decides which failures are retried.
"""
