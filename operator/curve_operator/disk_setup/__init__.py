"""The disk_setup package."""
