"""The heartbeat package."""
