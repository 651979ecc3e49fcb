"""Tests of the pure parts of curve_storage.diagnosis."""
