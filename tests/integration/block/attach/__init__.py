"""Integration tests of attaching block volumes over NBD."""
