# The stage "postgres" of Curve's Dockerfile. It is not published, so build it and set its registry.
image:
  registry: ""
  repository: curve-postgres
  tag: ""  # Defaults to the chart's appVersion.
  digest: ""  # Pins the image, as in sha256:0123...
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The number of servers, each on its own node. With two or more, every commit waits for one standby, so it takes three
# to keep writing after a failure.
members: 3

failover:
  # A standby takes over when the primary has not renewed its lock for this long. The value must be at least 20, and at
  # least loopWaitSeconds + 2 * retryTimeoutSeconds.
  ttlSeconds: 20
  loopWaitSeconds: 5  # How often each member checks PostgreSQL and the lock.
  retryTimeoutSeconds: 5  # How long a member retries a request to Kubernetes or PostgreSQL.
  # A standby takes over when the volume of the primary has completed no write for this long. The value
  # must be at least 10, or 0 to wait for the volume. A change restarts the members.
  writeTimeoutSeconds: 25
  # The priorities of members 0, 1 and so on; the default is 1. Among the standbys with the most WAL, the highest
  # priority wins. A member with priority 0 is never promoted. A change restarts the members.
  priorities: []
  # Whether a former primary discards its unacknowledged WAL with pg_rewind, so that it can rejoin as a standby.
  rejoin: true
  # Shell commands that run on a member after its role has changed. $ROLE is "primary" or "replica".
  hook: ""

# When a standby leaves the read Service.
readiness:
  maxLag: 64MB
  periodSeconds: 2
  timeoutSeconds: 5
  failureThreshold: 2

# Settings of postgresql.conf.
parameters:
  max_slot_wal_keep_size: 4GB  # Prevents an absent standby from filling the other members' volumes.
  shared_preload_libraries: pg_stat_statements  # Without this library, Curve's dashboard shows no statements.
  pg_stat_statements.track_utility: "off"  # Statements such as ALTER ROLE would be recorded with their passwords.

# The volume of each server. These values cannot be changed later; expand the PVCs instead.
storage:
  className: curve-block-xfs
  size: 20Gi

# The VolumeSnapshot from which the first member of a new release is restored, as in {pg-0: my-snapshot}.
fromSnapshot: {}

# A Secret with the keys superuser-password, replication-password, patroni-password and app-password.
# By default the chart generates one. With Argo CD or `helm template`, you must provide it.
existingSecret: ""

tls:
  # A Secret with the keys tls.crt, tls.key and ca.crt, as cert-manager creates it. With it, clients must use TLS, and
  # replication verifies the certificate. A renewal needs no restart.
  secretName: ""

resources:
  requests: {cpu: 100m, memory: 512Mi}
nodeSelector: {}
tolerations: []

# Open the ports that reveal `parameters` and statements only to the members. The port of PostgreSQL stays open to all.
networkPolicy:
  enabled: true
  # The other peers that may use them, in the format of a NetworkPolicy's `from`: Prometheus and Curve's dashboard.
  metricsFrom:
  - namespaceSelector:
      matchExpressions:
      - {key: kubernetes.io/metadata.name, operator: In, values: [monitoring, curve-system]}

metrics:
  # Needs the Prometheus Operator.
  podMonitor:
    enabled: false
    interval: 30s
    labels: {}
