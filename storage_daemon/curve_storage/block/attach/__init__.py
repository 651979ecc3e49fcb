"""Expose a volume as a Linux block device.

By default, a FUSE file system presents the volume as a single file, and a loop device on that file is the block device.
The FUSE connection can outlive the serving process, so the device survives crashes and upgrades. Alternatively, the
volume can be exported over NBD.

- `device`: the `BlockDevice` interface that both front ends serve.
- `volume_file`: the FUSE file system.
- `loop`: management of loop devices.
- `nbd_protocol`, `nbd_server`, `nbd_replies`: the NBD export.
- `nbd_client`: a small client for the demo and for tests.
"""
