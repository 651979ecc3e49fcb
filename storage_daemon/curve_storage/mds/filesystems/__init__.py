"""The filesystems package."""
