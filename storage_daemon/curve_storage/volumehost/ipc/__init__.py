"""The ipc package."""
