"""The system package."""
