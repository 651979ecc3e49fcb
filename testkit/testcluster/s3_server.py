"""An S3 server outside the nodes of the test cluster, which outlives any installation of Curve."""

from pathlib import Path

from testkit.testcluster import tools
from testkit.testcluster.cluster import KubeCluster
from testkit.testcluster.host import network
from testkit.testcluster.progress import Progress

S3_PORT = 7070
S3_ENDPOINT = f"http://{network.CONTROL_PLANE}:{S3_PORT}"
S3_KEYS = {"AWS_ACCESS_KEY_ID": "test-user", "AWS_SECRET_ACCESS_KEY": "test-cluster-only"}


def buckets_directory(box: KubeCluster) -> Path:
    """Return the directory that has a subdirectory for each bucket. It is deleted with the test cluster."""
    return box.paths.cluster_dir / "s3"


def ensure_bucket(box: KubeCluster, progress: Progress, bucket: str) -> None:
    """Create a bucket and start the server, unless they already exist."""
    buckets = buckets_directory(box)
    # The test cluster does not need this program, so starting it has not installed it.
    tools.ensure(box.paths, progress, ["versitygw"])
    (buckets / bucket).mkdir(parents=True, exist_ok=True)
    keys = ("--access", S3_KEYS["AWS_ACCESS_KEY_ID"], "--secret", S3_KEYS["AWS_SECRET_ACCESS_KEY"])
    box.run_external_server(
        "s3", *box.command("versitygw", "--port", f":{S3_PORT}", "--quiet", *keys, "posix", buckets)
    )
