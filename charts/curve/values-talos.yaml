# Talos Linux with three or more workers. See docs/how-to/platforms.md.
cluster:
  spec:
    # /var is the EPHEMERAL partition, which `talosctl reset` erases. The data is therefore on a user volume named
    # "curve", which you must create on every worker.
    dataDir: /var/mnt/curve/data
    storage:
      directories:
      - {path: /var/mnt/curve/disk0, percentage: 70}
