"""Source archives of earlier releases, and helpers that run them in mixed-version tests."""
