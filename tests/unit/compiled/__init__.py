"""Unit tests for the modules that mypyc compiles."""
