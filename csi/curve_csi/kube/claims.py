"""Find the PVC for which a volume is created."""

from curve_csi.proto import csi_pb2 as csi
from curve_csi.spec.labels import claim_labels
from curve_kube.client import KubeClient
from curve_kube.objects.storage import PersistentVolumeClaim
from curve_storage.telemetry.claims import claim_of


async def read_claim(kube: KubeClient, request: csi.CreateVolumeRequest) -> PersistentVolumeClaim | None:
    """Return the PVC for which a request was made, or None if it names none or that PVC is gone.

    The provisioner repeats the request of a deleted PVC in order to delete the result. A new PVC may have the same
    name by then, so the UID is compared too.
    """
    namespace, name, _ = claim_of(claim_labels(request.parameters))
    claim = await kube.get(PersistentVolumeClaim, name, namespace) if name else None
    # The request is named `pvc-UID`. The provisioner can be told to shorten the UID, so only a part is compared.
    part_of_uid = request.name.rpartition("-")[2]
    return claim if claim and part_of_uid in claim.uid.replace("-", "") else None
