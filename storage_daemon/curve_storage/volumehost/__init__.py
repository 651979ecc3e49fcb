"""The volume host: the per-node daemon that attaches block volumes and mounts file systems.

The design goal is that nothing short of a reboot breaks a mount. Three kinds of process share the work:

- The volume host (`main`, `daemon`, `host`, `service`) offers a gRPC API to the CSI node plugins and the CLI, and
  supervises the data processes. It serves no I/O itself, so it can be restarted at any time.
- A data process serves the I/O of one block volume (`volume_process`) or one mount (`filesystem_process`). If it
  dies or is upgraded, a successor takes over its FUSE connection, and the kernel resends the unanswered requests.
  Before Linux 6.9 it cannot, so an exiting process passes them on itself, and those of a crashed one fail.
- The keeper (`keeper`) holds a copy of every /dev/fuse descriptor, so that a connection survives its data process.

`block` manages attached volumes and `fs` manages mounts. Both build on `supervisor`, which starts, monitors and
upgrades data processes. `worker` is the code that all data processes share, and `ipc` is the protocol between the
processes.

All durable state is below the configured root directory (`state`, `fs.mount_state`), which belongs to one cluster
(`owner`). During a rolling update two volume hosts run on a node, and `active_lock` decides which one is active. The
volume host makes calls that can hang on a mount only through a helper process (`probe`, `unmount`), and aborts
connections that will never be served again (`fuse_abort`).

The modules that are started with `python -m` must keep their names, because a running volume host of an older version
starts them from the new installation.
"""
