#!/bin/busybox sh
# The first process of the virtual machine that run.sh starts. It assembles the root file system and starts the command.
set -e
/bin/busybox --install -s /bin
export PATH=/bin
mkdir -p /dev /host /disk /new
mount -t devtmpfs devtmpfs /dev
while read -r module; do
    # A module for a processor feature that the emulator lacks fails to load, and a generic one takes its place.
    insmod "/modules/$module" 2>/dev/null || true
done </module-order

mount -t 9p -o ro,trans=virtio,version=9p2000.L,cache=loose,msize=512000 host /host
mount -t ext4 -o noinit_itable /dev/vda /disk
mount -t overlay -o lowerdir=/host,upperdir=/disk/upper,workdir=/disk/work overlay /new
mkdir -p /new/var/cache/curve /new/data
mount -o bind /disk/data /new/data
mount -o bind /disk/cache /new/var/cache/curve
mount -t proc proc /new/proc
mount -t sysfs sysfs /new/sys
mount -t tmpfs tmpfs /new/run
mount -o move /dev /new/dev
ip link set lo up
# If this machine is a container, systemd must not conclude that the guest is one too.
rm -f /new/.dockerenv

# The kernel passes unknown options of its command line as environment variables.
if [ "$curve_init" = systemd ]; then
    exec switch_root /new /lib/systemd/systemd --unit=curve-vm.service
fi
mount -t cgroup2 cgroup2 /new/sys/fs/cgroup
mkdir /new/dev/pts /new/dev/shm
mount -t devpts devpts /new/dev/pts
mount -t tmpfs tmpfs /new/dev/shm
ln -s /proc/self/fd /new/dev/fd
exec switch_root /new /etc/curve-vm-command
