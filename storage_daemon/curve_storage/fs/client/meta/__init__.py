"""The meta package."""
