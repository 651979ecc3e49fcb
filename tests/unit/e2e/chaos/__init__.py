"""Unit tests for the chaos test's fault schedule and checkers."""
