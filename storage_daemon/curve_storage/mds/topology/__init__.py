"""The topology package."""
