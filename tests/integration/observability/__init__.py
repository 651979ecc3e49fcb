"""Tests of metrics, alerts, diagnosis and the dashboard against a playground with injected faults."""
