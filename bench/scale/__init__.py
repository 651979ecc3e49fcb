"""The scale package."""
