"""The supervisor package."""
