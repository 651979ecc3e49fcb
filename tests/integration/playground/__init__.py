"""Integration tests of the playground, a local cluster of real processes."""
