"""Tests that text from tenants, nodes and the bucket stays data."""
