"""Checks that run in a virtual machine with Debian's own kernel. `run.sh` starts that machine."""
