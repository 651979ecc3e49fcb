#!/bin/bash
# Run a command as root in a virtual machine with Debian's kernel and cgroup v2, and exit with its status.
#
#     e2e/vm/run.sh [--no-systemd] [COMMAND [ARGUMENT ...]]
#
# The default command is check_cluster.sh, which also gets a copy of the test cluster's images. The guest reads this
# machine's root file system, and has udev, LVM and nbd-client in addition. Everything that it writes goes to a
# temporary disk, which it can reach directly at /data. It has no network.
set -euo pipefail

here=$(dirname "$(realpath "$0")")
cache=${CURVE_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/curve}
init=systemd
if [[ ${1-} == --no-systemd ]]; then
    init=plain
    shift
fi
cached=(bin)
if (($# == 0)); then
    set -- "$here/check_cluster.sh"
    cached+=(images seed seed.json)
fi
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
# These are the packages that this machine lacks. An upgraded package has its installed version in brackets.
mapfile -t tools < <(apt-get -s install --no-install-recommends udev lvm2 nbd-client | awk '$1 == "Inst" && $3 !~ /^\[/ {print $2}')
apt-get -qq -o APT::Sandbox::User=root download "$kernel" busybox-static kmod "${tools[@]}"
mkdir -p packages/{etc,usr/{bin,sbin,lib}}
ln -s usr/bin usr/sbin usr/lib packages
for package in *.deb; do
    dpkg-deb --fsys-tarfile "$package" |
        tar -x --keep-directory-symlink -C packages --exclude='*/kernel/sound' \
            --exclude='*/kernel/drivers/'{gpu,infiniband,media,net/ethernet,net/wireless,scsi,staging,usb}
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
mkdir -p disk/{cache,data,work,upper/etc/systemd/system}
cp -a -t disk/cache "${cached[@]/#/$cache/}"
cp -a packages/{etc,usr} disk/upper
cat >disk/upper/etc/curve-vm-command <<END
#!/bin/bash
export HOME=/root CURVE_CACHE=/var/cache/curve PATH=$(printf %q "$repository/.venv/bin:$PATH")
cd $(printf %q "$repository") && $(printf '%q ' "$@")
echo \$? >/dev/ttyS1
busybox poweroff -f
END
chmod +x disk/upper/etc/curve-vm-command
# systemd starts only this unit and udev, so none of this machine's services run in the guest.
cat >disk/upper/etc/systemd/system/curve-vm.service <<END
[Unit]
DefaultDependencies=no
Wants=systemd-udevd.service kmod-static-nodes.service systemd-tmpfiles-setup-dev.service
After=systemd-udevd.service systemd-tmpfiles-setup-dev.service
[Service]
ExecStart=/etc/curve-vm-command
StandardInput=tty
TasksMax=infinity
END
umount disk

# Emulation is slow. With -icount the guest's clock counts instructions, so timeouts do not expire because of that.
qemu-system-x86_64 -accel tcg -icount shift=0 -cpu Westmere -smp 1 -m 6G -nodefaults -display none -no-reboot \
    -kernel "packages/boot/vmlinuz-$release" -initrd initrd.cpio \
    -append "console=ttyS0 quiet panic=-1 mitigations=off curve_init=$init" \
    -drive file=disk.img,format=raw,if=virtio,cache=unsafe -device virtio-rng-pci \
    -virtfs local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap \
    -serial stdio -serial file:status
status=$(tr -dc 0-9 <status)
exit "${status:-1}"
