#!/bin/bash
# Run a command as root in a virtual machine with Debian's kernel and cgroup v2, and exit with its status.
#
#     e2e/vm/run.sh [--no-systemd] [COMMAND [ARGUMENT ...]]
#
# The default command is check.sh. The guest reads this machine's root file system and a copy of the test cluster's
# cache. Everything that it writes goes to a temporary disk. It has no network.
set -euo pipefail

here=$(dirname "$(realpath "$0")")
cache=${CURVE_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/curve}
init=systemd
if [[ ${1-} == --no-systemd ]]; then
    init=plain
    shift
fi
(($#)) || set -- "$here/check.sh"
if ((EUID != 0)) || ! command -v qemu-system-x86_64 >/dev/null; then
    echo "Cannot start the virtual machine. Install the package qemu-system-x86, and run this script as root." >&2
    exit 1
fi

work=$(mktemp -d /var/tmp/curve-vm.XXXXXX)
trap 'if mountpoint -q "$work/disk"; then umount "$work/disk"; fi; rm -rf --one-file-system "$work"' EXIT
repository=$(realpath "$here/../..")
cd "$work"

echo "Downloading Debian's kernel"
kernel=$(apt-cache depends linux-image-amd64 | awk '/Depends: linux-image/ && !seen++ {print $2}')
release=${kernel#linux-image-}
apt-get -qq -o APT::Sandbox::User=root download "$kernel" busybox-static kmod
mkdir -p packages/usr/{bin,sbin,lib}
ln -s usr/bin usr/sbin usr/lib packages
for package in *.deb; do
    dpkg-deb --fsys-tarfile "$package" | tar -x --keep-directory-symlink -C packages
done
ln -sf ../bin/kmod packages/usr/sbin/depmod
ln -sf ../bin/kmod packages/usr/sbin/modprobe
packages/usr/sbin/depmod -b packages "$release"

echo "Preparing the initial RAM disk"
mkdir -p initrd/{bin,modules}
cp packages/usr/bin/busybox initrd/bin
cp "$here/init.sh" initrd/init
for module in virtio_pci virtio_blk virtio_rng 9pnet_virtio 9p crc32c_generic ext4 overlay; do
    packages/usr/sbin/modprobe -d "$work/packages" -S "$release" --show-depends "$module"
done | awk '$1 == "insmod" && !seen[$2]++ {print $2}' | while read -r file; do
    cp "$file" initrd/modules
    basename "$file"
done >initrd/module-order
(cd initrd && find . | bin/busybox cpio -o -H newc) >initrd.cpio 2>/dev/null

echo "Copying the cache"
truncate -s 40G disk.img
mkfs.ext4 -q -O ^has_journal disk.img
mkdir disk
mount -o loop disk.img disk
mkdir -p disk/{cache,work,upper/etc/systemd/system}
# The guest needs neither the build caches nor the data of a cluster.
find "$cache" -mindepth 1 -maxdepth 1 ! -name containers ! -name go ! -name wheels ! -name 'box*' -exec cp -a -t disk/cache {} +
cp -a packages/usr disk/upper
cat >disk/upper/etc/curve-vm-command <<END
#!/bin/bash
export HOME=/root CURVE_CACHE=/var/cache/curve PATH=$(printf %q "$repository/.venv/bin:$PATH")
cd $(printf %q "$repository") && $(printf '%q ' "$@")
echo \$? >/dev/ttyS1
busybox poweroff -f
END
chmod +x disk/upper/etc/curve-vm-command
# This is the only unit that systemd starts, so none of this machine's services run in the guest.
cat >disk/upper/etc/systemd/system/curve-vm.service <<END
[Unit]
DefaultDependencies=no
[Service]
ExecStart=/etc/curve-vm-command
StandardInput=tty
END
umount disk

# Emulation is slow. With -icount the guest's clock counts instructions, so timeouts do not expire because of that.
qemu-system-x86_64 -accel tcg -icount shift=0 -cpu Nehalem -smp 1 -m 6G -nodefaults -display none -no-reboot \
    -kernel "packages/boot/vmlinuz-$release" -initrd initrd.cpio \
    -append "console=ttyS0 quiet panic=-1 mitigations=off curve_init=$init" \
    -drive file=disk.img,format=raw,if=virtio,cache=unsafe -device virtio-rng-pci \
    -virtfs local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap \
    -serial stdio -serial file:status
status=$(tr -dc 0-9 <status)
exit "${status:-1}"
