"""The write_behind package."""
