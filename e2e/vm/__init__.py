"""Checks that run in virtual machines with Debian's own kernels, for amd64 and arm64. `run.sh` starts them."""
