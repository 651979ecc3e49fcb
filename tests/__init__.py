"""Test suites of Curve and their shared support code."""
