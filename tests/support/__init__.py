"""Fakes, fixtures and test data that several test packages share."""
