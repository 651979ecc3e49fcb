"""Install programs from pinned conda-forge packages into $CURVE_CACHE/bin, without root and without conda.

The programs are written in Go and need at most the host's C library, so a package is unpacked without its dependencies.
Set $CURVE_CONDA_CHANNEL to the URL of a mirror to use it instead of conda-forge.
"""

import asyncio
import os
import platform
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from curve_storage.errors import CurveError, FailedPrecondition, Unavailable
from testkit.testcluster.images.program_cache import ProgramCache
from testkit.testcluster.paths import ClusterPaths
from testkit.testcluster.progress import Progress

CHANNEL = "conda-forge"
ATTEMPTS = 3
NO_DOWNLOAD = "Check the network, or set CURVE_CONDA_CHANNEL to the URL of a conda-forge mirror, and try again."


@dataclass(frozen=True)
class Package:
    """A pinned conda-forge package.

    Attributes:
        file: The file name of the x86-64 build. Other architectures get the same version through the channel's index.
        sha256: The checksum of that file.
        programs: The files that are installed.
        directory: The directory of the package that contains them.
    """

    file: str
    sha256: str
    programs: tuple[str, ...] = ()
    directory: str = "bin"

    @property
    def name(self) -> str:
        return self.file.rsplit("-", 2)[0]

    @property
    def version(self) -> str:
        return self.file.rsplit("-", 2)[1]


# `micromamba search -c conda-forge NAME` prints the file name and the checksum of the newest version.
PACKAGES = (
    Package(
        "etcd-3.4.16-ha8f183a_0.tar.bz2",
        "0ecaf7feef2caa0eb0d9f7fb5054c40a54d269167020ec870f8697617361e8a4",
        ("etcd", "etcdctl"),
    ),
    Package(
        "kubernetes-server-1.34.3-h6950dcc_0.conda",
        "631a0431adb3dde7c9599b4dc0f8b8b2c53d2c7bb3b1dc558f66adef0024c907",
        ("kube-apiserver", "kube-controller-manager", "kube-scheduler"),
    ),
    Package(
        "kubernetes-node-1.34.3-h6950dcc_0.conda",
        "d1f62e267993e810823d9feecd9937b0295115d285a703e345630a9df4131c16",
        ("kubelet", "kube-proxy"),
    ),
    Package(
        "kubernetes-client-1.34.3-h6950dcc_0.conda",
        "1d64241b9bc5bd6513094543b98e19ce80918b9df392cee6e001aebaafadcc8e",
        ("kubectl",),
    ),
    Package(
        "kubernetes-helm-4.2.0-h519d9b9_0.conda",
        "3ffe57d53a8e727ac8c896efad0c2cd334bda2aa9d79332a0b63beccbbff693b",
        ("helm",),
    ),
    Package(
        "coredns-1.8.4-ha8f183a_0.tar.bz2",
        "c08a38880c25d4e5ac2be81f308530d3be55a25b7ee6cbeea67552a449273c7e",
        ("coredns",),
    ),
    Package(
        "actionlint-1.7.12-h8bc977c_0.conda",
        "1fff5ee0d83045ef90104ca83f52b4c44feb4ab2036fc7903fe9733f50721209",
        ("actionlint",),
    ),
    Package(
        "seaweedfs-4.18-hfc2019e_0.conda",
        "9267bfd6eaa3b3c0fd8278f28cca98b8f63c8593b1ab02b309aad26043445288",
        ("weed",),
    ),
)
OLDEST_KUBERNETES = (
    Package(
        "kubernetes-server-1.30.3-haa56f51_0.conda",
        "f56586392571c56af013cdf364167ae8dc7d7ab93acc06bab90d5133f62a60f6",
        ("kube-apiserver", "kube-controller-manager", "kube-scheduler"),
    ),
    Package(
        "kubernetes-node-1.30.3-haa56f51_0.conda",
        "f68ae0e802d5db2bdbdb46b512a7b64fcf3eac339c10330ce77e48ec2581595e",
        ("kubelet", "kube-proxy"),
    ),
)
"""The daemons of the oldest release that the charts accept."""
LIBSECCOMP = "libseccomp.so.2.6.0"
RECENT_RUNC = (
    Package(
        "runc-1.4.1-hc050d84_0.conda",
        "6966bf948a415cb97c4858720245dfe7083d9ecbd3a5260671bb65f92c891250",
        ("runc",),
    ),
    Package(
        "libseccomp-2.6.0-hb03c661_0.conda",
        "5702c323cc6e1b9327f4f2aad32269301a4189944cdc847ee3ac9d6f96694d24",
        (LIBSECCOMP,),
        "lib",
    ),
)
"""A runc that can make ID-mapped mounts, and the library that it needs in a newer version than Debian 12 has."""
PROGRAMS = {program: package for package in PACKAGES for program in package.programs}


def ensure(places: ClusterPaths, progress: Progress, packages: Iterable[Package] = PACKAGES) -> None:
    """Install the programs that are missing or have another version. Errors are the same as for `unpack`."""
    cache = ProgramCache(places, progress)

    def installed(package: Package) -> bool:
        return all(cache.key(program) == package.sha256 for program in package.programs)

    def install(package: Package) -> None:
        with cache.workspace(package.name) as directory:
            if installed(package):
                return
            with progress.step(f"downloading {package.name} {package.version}"):
                content = unpack(package, directory)
            for program in package.programs:
                cache.install(program, content / package.directory / program, package.sha256)

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(install, [package for package in dict.fromkeys(packages) if not installed(package)]))


def unpack(package: Package, directory: Path) -> Path:
    """Download a package, verify its checksum, and return a new subdirectory of `directory` with its content.

    Raises:
        Unavailable: The download failed, or the file has another checksum.
        FailedPrecondition: The package does not exist for this machine's architecture.
    """
    attempt = 0
    while True:
        attempt += 1
        try:
            asyncio.run(_download(package, directory / str(attempt)))
            return directory / str(attempt)
        except CurveError:
            raise
        except Exception as error:  # The exceptions of rattler have no common base class.
            if attempt == ATTEMPTS:
                raise Unavailable(f"the download failed: {error}", where=package.file, todo=NO_DOWNLOAD) from error


async def _download(package: Package, target: Path) -> None:
    # This large library is imported only when something must be downloaded.
    from rattler import Channel, Client, Gateway, MatchSpec
    from rattler.package_streaming import download_and_extract

    channel = Channel(os.environ.get("CURVE_CONDA_CHANNEL") or CHANNEL)
    machine = platform.machine()
    if machine == "x86_64":
        url = f"{channel.base_url.rstrip('/')}/linux-64/{package.file}"
        checksum = bytes.fromhex(package.sha256)
    else:
        index = Gateway(cache_dir=target.parent / "index")
        wanted = MatchSpec(f"{package.name} =={package.version}")
        found = await index.query([channel], [f"linux-{machine}"], [wanted], recursive=False)  # type: ignore[list-item]
        record = next((record for records in found for record in records if record.sha256), None)
        if record is None or record.sha256 is None:
            raise FailedPrecondition(
                f"conda-forge has no build for {machine}",
                where=f"{package.name} {package.version}",
                todo="Use an x86-64 machine. For the playground, you can install etcd yourself and put it in PATH.",
            )
        url = record.url
        checksum = record.sha256
    actual, _ = await download_and_extract(Client(), url, target, checksum)
    if actual != checksum:
        raise Unavailable(f"the checksum is {actual.hex()} instead of {checksum.hex()}", where=url, todo=NO_DOWNLOAD)
