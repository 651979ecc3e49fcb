"""The base class of the samples that are archives."""

import tarfile
import tempfile
from abc import ABC, abstractmethod
from pathlib import Path


class Sample(ABC):
    """Files that one version writes, and that every later one reads.

    `check` must pass for the archives of all versions. To cover more, add a class instead of changing what one writes.

    Attributes:
        covers: The starts of the names of the modules whose binary layouts `check` reads, after `curve_storage.`.
    """

    covers: tuple[str, ...] = ()

    @property
    def file_name(self) -> str:
        return f"{type(self).__name__}.tar.xz"

    @abstractmethod
    def write(self, directory: Path) -> None:
        """Fill an empty directory, with the product's writers."""

    @abstractmethod
    def check(self, directory: Path) -> None:
        """Read the files with the product's readers, and assert what they mean. They may be changed."""

    def write_archive(self, path: Path) -> None:
        with tempfile.TemporaryDirectory() as name:
            self.write(Path(name))
            with tarfile.open(path, "x:xz") as archive:
                archive.add(name, ".", filter=lambda info: info.replace(uname="", gname="", mtime=0, deep=False))

    def check_archive(self, path: Path) -> None:
        with tempfile.TemporaryDirectory() as name, tarfile.open(path) as archive:
            archive.extractall(name, filter="data")
            self.check(Path(name))
