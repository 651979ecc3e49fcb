#!/bin/bash
# Run a command as root in a virtual machine with Debian's kernel and cgroup v2, and exit with its status.
#
#     e2e/vm/run.sh [--no-systemd] [COMMAND [ARGUMENT ...]]
#     e2e/vm/run.sh --arm64 4k|16k COMMAND [ARGUMENT ...]
#
# The default command is check_cluster.sh, which also gets a copy of the test cluster's images. The guest reads this
# machine's root file system, and has udev, LVM and nbd-client in addition. Everything that it writes goes to a
# temporary disk, which it can reach directly at /data. It has no network.
#
# With --arm64, the guest is an arm64 machine with pages of the given size. It has the root file system that
# arm64_system.py prepares, with a copy of the source code, and no systemd.
set -euo pipefail

here=$(dirname "$(realpath "$0")")
cache=${CURVE_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/curve}
init=systemd
pages=
emulator=qemu-system-x86_64
needs="qemu-system-x86, kmod and cpio"
if [[ ${1-} == --no-systemd ]]; then
    init=plain
    shift
elif [[ ${1-} == --arm64 ]]; then
    if (($# < 3)) || [[ $2 != 4k && $2 != 16k ]]; then
        echo "Usage: $0 --arm64 4k|16k COMMAND [ARGUMENT ...]" >&2
        exit 2
    fi
    init=plain
    pages=$2
    emulator=qemu-system-aarch64
    needs="qemu-system-arm, kmod and cpio"
    shift 2
fi
cached=(bin)
if (($# == 0)); then
    set -- "$here/check_cluster.sh"
    cached+=(images seed seed.json)
fi
if ((EUID != 0)) || ! hash "$emulator" depmod cpio 2>/dev/null; then
    echo "Cannot start the virtual machine. Install the packages $needs, and run this script as root." >&2
    exit 1
fi

work=$(mktemp -d /var/tmp/curve-vm.XXXXXX)
trap 'if mountpoint -q "$work/disk"; then umount "$work/disk"; fi; rm -rf --one-file-system "$work"' EXIT
repository=$(realpath "$here/../..")
cd "$work"

# Each of these two functions puts the guest's own files on its disk, and sets the following variables:
# `root` is the directory that the guest gets as its root file system, `system` the one with the kernel `release` and
# BusyBox, and `machine` has QEMU's options. The guest prints to `console`, and writes its exit status to `status_port`.
prepare_amd64() {
    echo "Downloading Debian's kernel"
    kernel=$(apt-cache depends linux-image-amd64 | awk '/Depends: linux-image/ && !seen++ {print $2}')
    # These are the packages that this machine lacks. An upgraded package has its installed version in brackets.
    mapfile -t tools < <(apt-get -s install --no-install-recommends udev lvm2 nbd-client | awk '$1 == "Inst" && $3 !~ /^\[/ {print $2}')
    apt-get -qq -o APT::Sandbox::User=root download "$kernel" busybox-static "${tools[@]}"
    mkdir -p packages/{etc,usr/{bin,sbin,lib}}
    ln -s usr/bin usr/sbin usr/lib packages
    for package in *.deb; do
        dpkg-deb --fsys-tarfile "$package" |
            tar -x --keep-directory-symlink -C packages --exclude='*/kernel/sound' \
                --exclude='*/kernel/drivers/'{gpu,infiniband,media,net/ethernet,net/wireless,scsi,staging,usb}
    done
    root=/ system=$work/packages release=${kernel#linux-image-}
    depmod -b "$system" "$release"
    cp -a packages/{etc,usr} disk/upper
    cp -a -t disk/cache "${cached[@]/#/$cache/}"
    image=$system/boot/vmlinuz-$release
    # Before Linux 6.14, ext4 needs this module without declaring that.
    modules+=(crc32c_generic)
    console=ttyS0 status_port=ttyS1
    machine=(-cpu Westmere -m 6G -serial stdio -serial file:status)
}

prepare_arm64() {
    root=$(cd "$repository" && .venv/bin/python -m e2e.vm.arm64_system "$work/disk/upper")
    system=$root
    release=$(cd "$root/usr/lib/modules" && if [[ $pages == 16k ]]; then echo *-arm64-16k; else echo *-arm64; fi)
    image=$root/usr/lib/modules/$release/vmlinuz
    console=ttyAMA0 status_port=ttyS0
    # The Cortex-A76 supports both page sizes, and lacks pointer authentication, which is very slow to emulate.
    machine=(-machine virt -cpu cortex-a76 -m 5G -serial stdio -chardev file,id=status,path=status -device pci-serial,chardev=status)
}

truncate -s 40G disk.img
mkfs.ext4 -q -O ^has_journal disk.img
mkdir disk
mount -o loop disk.img disk
mkdir -p disk/{cache,data,work,upper/etc/systemd/system}
modules=(virtio_pci virtio_blk virtio_rng 9pnet_virtio 9p ext4 overlay)
if [[ $pages ]]; then prepare_arm64; else prepare_amd64; fi

echo "Preparing the initial RAM disk"
mkdir -p initrd/{bin,modules}
cp "$system/usr/bin/busybox" initrd/bin
cp "$here/init.sh" initrd/init
for module in "${modules[@]}"; do
    modprobe -d "$system" -S "$release" --show-depends "$module"
done | awk '$1 == "insmod" && !seen[$2]++ {print $2}' | while read -r file; do
    cp "$file" initrd/modules
    basename "$file"
done >initrd/module-order
(cd initrd && find . | cpio --quiet -o -H newc) >initrd.cpio

cat >disk/upper/etc/curve-vm-command <<END
#!/bin/bash
export HOME=/root CURVE_CACHE=/var/cache/curve PATH=$(printf %q "$repository/.venv/bin:$PATH")
cd $(printf %q "$repository") && $(printf '%q ' "$@")
echo \$? >/dev/$status_port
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
"$emulator" "${machine[@]}" -accel tcg -icount shift=0 -smp 1 -nodefaults -display none -no-reboot \
    -kernel "$image" -initrd initrd.cpio \
    -append "console=$console quiet panic=-1 mitigations=off curve_init=$init" \
    -drive file=disk.img,format=raw,if=virtio,cache=unsafe -device virtio-rng-pci \
    -virtfs local,path="$root",mount_tag=host,security_model=none,readonly=on,multidevs=remap
status=$(tr -dc 0-9 <status)
exit "${status:-1}"
