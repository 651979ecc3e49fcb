"""Loads that a test runs briefly and a benchmark runs for longer."""
