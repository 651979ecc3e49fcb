"""The pki package."""
