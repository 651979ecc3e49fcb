"""The volumes package."""
