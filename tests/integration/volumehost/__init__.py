"""Integration tests of the volume host with real mounts and loop devices."""
