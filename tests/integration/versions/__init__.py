"""Integration tests of clusters that mix the current and the previous release."""
