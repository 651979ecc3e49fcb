"""The multiraft package."""
