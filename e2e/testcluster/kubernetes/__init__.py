"""The kubernetes package."""
