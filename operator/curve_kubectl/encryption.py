"""Find out whether volumes and StorageClasses encrypt, so that no command decrypts a PVC by accident."""

import re
from collections.abc import Mapping

from curve_kube.objects.meta import PROVISIONED_BY
from curve_kube.objects.storage import PersistentVolume, StorageClass
from curve_kubectl.client import Curve
from curve_storage.untrusted import operand


class Encryption:
    """Answers questions on encryption. It runs `curve` only if the Kubernetes objects do not have the answer."""

    def __init__(self, curve: Curve) -> None:
        self._curve = curve
        self._filesystems: set[str] | None = None

    def is_class_encrypted(self, storage_class: StorageClass) -> bool:
        """Return whether one of Curve's StorageClasses provides encrypted volumes. Raises CurveError."""
        parameters = storage_class.parameters
        return parameters.get("encrypted") == "true" or self._is_filesystem_encrypted(parameters.get("filesystem", ""))

    def is_volume_encrypted(
        self, volume: PersistentVolume, storage_class: StorageClass | None, drivers: Mapping[str, bool]
    ) -> bool:
        """Return whether a PersistentVolume is encrypted. Raises CurveError.

        `drivers` tells for each of Curve's CSI drivers whether it is the file system driver. A volume of another driver
        counts as encrypted if it or its class has `encrypted: "true"`, as with Ceph and Amazon EBS.
        """
        csi = volume.spec.csi
        if csi and csi.volume_attributes.get("encrypted") == "true":
            return True
        if csi is None or csi.driver not in drivers:
            return storage_class is not None and storage_class.parameters.get("encrypted") == "true"
        if drivers[csi.driver]:
            # The ID has the form CLUSTER/FILESYSTEM/DIRECTORY, where only the file system is always present.
            filesystem = csi.volume_handle.partition("/")[2].partition("/")[0]
            return self._is_filesystem_encrypted(filesystem)
        # The driver gives the attribute to every encrypted block volume that it provisions, so its absence is
        # conclusive.
        if PROVISIONED_BY in volume.metadata.annotations:
            return False
        # One that was written by hand need not have the attribute. Its ID ends with the volume's, in hexadecimal.
        found = re.fullmatch(r".*\.([0-9a-f]+)", csi.volume_handle)
        return found is not None and bool(self._curve("volume", "show", operand(int(found[1], 16)))["encrypted"])

    def _is_filesystem_encrypted(self, name: str) -> bool:
        if not name:
            return False
        if self._filesystems is None:
            self._filesystems = {each["name"] for each in self._curve("fs", "list") if each["encrypted"]}
        return name in self._filesystems
