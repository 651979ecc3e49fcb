"""Make a Python process look like one on an administrator's laptop."""

WITHOUT_LINUX = """
import errno, fcntl, mmap, os, select, signal, socket, sys, time
for module, names in {
    os: "O_DIRECT O_NOATIME O_PATH O_TMPFILE XATTR_CREATE XATTR_REPLACE copy_file_range eventfd fdatasync getxattr "
    "memfd_create pidfd_open pipe2 posix_fadvise posix_fallocate sched_getaffinity splice",
    errno: "EBADFD EKEYREJECTED ENOKEY ENOMEDIUM EREMOTEIO EUCLEAN",
    fcntl: "F_SETPIPE_SZ", mmap: "MADV_HUGEPAGE MAP_POPULATE", select: "epoll", signal: "pidfd_send_signal",
    socket: "SOCK_NONBLOCK SO_PEERCRED TCP_INFO TCP_KEEPIDLE TCP_USER_TIMEOUT", time: "CLOCK_BOOTTIME",
}.items():
    for name in names.split():
        vars(module).pop(name, None)
os.process_cpu_count = os.cpu_count
"""
"""The start of a script, which removes the parts of the standard library that macOS lacks."""

CURVE = f"""{WITHOUT_LINUX}
from curve_storage.startup.programs import server_packages
sys.modules.update(dict.fromkeys(server_packages()))
from curve_storage.cli.main import main
main()
"""
"""A script that runs the `curve` command as on macOS, and without the extra `server`."""
