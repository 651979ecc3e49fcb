"""The space package."""
