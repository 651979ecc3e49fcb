"""Tests that run the simulations, with random seeds or with scripted faults."""
