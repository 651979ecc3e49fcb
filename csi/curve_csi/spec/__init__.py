"""The spec package."""
