"""Integration tests of clusters whose daemons run different builds."""
