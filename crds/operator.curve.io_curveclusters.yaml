# Generated from the models of curve_operator: change those, then run `make crds`.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: curveclusters.operator.curve.io
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    argocd.argoproj.io/sync-wave: '-1'
spec:
  group: operator.curve.io
  scope: Namespaced
  names:
    kind: CurveCluster
    listKind: CurveClusterList
    plural: curveclusters
    singular: curvecluster
    shortNames:
    - curve
    categories:
    - storage
  versions:
  - name: v1
    served: true
    storage: true
    subresources:
      status: {}
    additionalPrinterColumns:
    - name: Phase
      type: string
      jsonPath: .status.phase
    - name: Health
      type: string
      jsonPath: .status.health
    - name: Ready
      type: string
      jsonPath: .status.ready
    - name: Pools
      type: string
      jsonPath: .status.poolUsage
    - name: Version
      type: string
      jsonPath: .status.version
    - name: Message
      type: string
      jsonPath: .status.message
      priority: 1
    - name: Age
      type: date
      jsonPath: .metadata.creationTimestamp
    schema:
      openAPIV3Schema:
        type: object
        required:
        - spec
        description: 'A Curve storage cluster: etcd, MDS, one chunkserver per disk, and metaservers for file systems'
        properties:
          apiVersion:
            type: string
          kind:
            type: string
          metadata:
            type: object
          spec:
            description: The desired state of a Curve cluster.
            properties:
              image:
                maxLength: 512
                minLength: 1
                pattern: ^\S+$
                type: string
                description: Image of the Curve daemons. Defaults to the operator's image
              imagePullPolicy:
                enum:
                - IfNotPresent
                - Always
                - Never
                type: string
              imagePullSecrets:
                items:
                  x-kubernetes-preserve-unknown-fields: true
                maxItems: 16
                type: array
              nodes:
                items:
                  maxLength: 253
                  pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                  type: string
                maxItems: 1000
                type: array
                description: Nodes for etcd and the MDS, and for the metaservers of a cluster without storage nodes
              dataDir:
                maxLength: 512
                pattern: ^/[^\s:]*$
                type: string
                description: Host directory for the data of etcd and other daemons. Defaults to /var/lib/curve
              etcd:
                description: The etcd cluster in which the MDS stores its metadata.
                properties:
                  resources:
                    type: object
                    description: Resource requests and limits of the container
                    x-kubernetes-preserve-unknown-fields: true
                  placement:
                    description: Scheduling constraints for pods.
                    properties:
                      nodeSelector:
                        type: object
                        additionalProperties:
                          type: string
                        maxProperties: 100
                      tolerations:
                        items:
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        maxItems: 32
                        type: array
                      nodeAffinity:
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      priorityClassName:
                        maxLength: 253
                        type: string
                    type: object
                  config:
                    maxProperties: 100
                    type: object
                    description: Overrides for the daemon's configuration file. Dots in a key separate sections,
                      and values are YAML
                    additionalProperties:
                      maxLength: 4096
                      type: string
                  count:
                    default: 3
                    description: Number of members. They are added and removed one at a time. A single member has
                      no redundancy and is only for tests
                    enum:
                    - 1
                    - 3
                    - 5
                    type: integer
                  replaceAfter:
                    default: 600
                    description: Seconds that a member may be unavailable before it is replaced. On a cordoned node
                      the wait is at least two hours
                    maximum: 31536000
                    minimum: 10
                    type: integer
                  image:
                    maxLength: 512
                    minLength: 1
                    pattern: ^\S+$
                    type: string
                    description: etcd image. Defaults to the etcd project's official image
                  endpoints:
                    items:
                      maxLength: 512
                      minLength: 1
                      type: string
                    maxItems: 16
                    type: array
                    description: Addresses of an external etcd, as host:port or http(s)://host:port. If set, the
                      operator runs no etcd
                  tlsSecretName:
                    maxLength: 253
                    type: string
                    description: Secret with ca.crt, tls.crt and tls.key for the external etcd in endpoints
                  volumeClaim:
                    description: Store the members' data on PersistentVolumeClaims instead of in host directories
                    properties:
                      storageClassName:
                        maxLength: 253
                        type: string
                      size:
                        default: 4Gi
                        maxLength: 32
                        pattern: ^[0-9]+(\.[0-9]+)?([KMGTPE]i?|k)?$
                        type: string
                    type: object
                  clientPort:
                    default: 2379
                    maximum: 65535
                    minimum: 1
                    type: integer
                  peerPort:
                    default: 2380
                    maximum: 65535
                    minimum: 1
                    type: integer
                type: object
                x-kubernetes-validations:
                - message: 'etcd.endpoints selects an external etcd: remove etcd.volumeClaim, or remove the endpoints'
                  rule: '!has(self.endpoints) || size(self.endpoints) == 0 || !has(self.volumeClaim)'
                - message: 'a cluster cannot move between its own etcd and an external one: the metadata would be
                    left behind. Revert the change to etcd.endpoints'
                  rule: (has(self.endpoints) && size(self.endpoints) > 0) == (has(oldSelf.endpoints) && size(oldSelf.endpoints)
                    > 0)
                - message: etcd.peerPort cannot change because members store their peers' addresses with their data.
                    Revert the change
                  rule: has(self.peerPort) == has(oldSelf.peerPort) && (!has(self.peerPort) || self.peerPort ==
                    oldSelf.peerPort)
                - message: etcd.clientPort cannot change because every MDS would lose its connection to etcd. Revert
                    the change
                  rule: has(self.clientPort) == has(oldSelf.clientPort) && (!has(self.clientPort) || self.clientPort
                    == oldSelf.clientPort)
                - message: 'etcd.volumeClaim cannot change: the members'' data would be left behind. Revert the
                    change; a cluster without volumes can be deleted and recreated'
                  rule: has(self.volumeClaim) == has(oldSelf.volumeClaim) && (!has(self.volumeClaim) || self.volumeClaim
                    == oldSelf.volumeClaim)
                - message: 'etcd.config: flags that set the members'' names, addresses or data directory cannot
                    change. Revert the change'
                  rule: (!has(self.config) || self.config.all(k, !k.matches('^[-]*(?i:name|data[-_]dir|initial[-_]cluster|initial[-_]cluster[-_]token|initial[-_]advertise[-_]peer[-_]urls|listen[-_](peer|client)[-_]urls|advertise[-_]client[-_]urls)$')
                    || (has(oldSelf.config) && k in oldSelf.config && oldSelf.config[k] == self.config[k]))) &&
                    (!has(oldSelf.config) || oldSelf.config.all(k, !k.matches('^[-]*(?i:name|data[-_]dir|initial[-_]cluster|initial[-_]cluster[-_]token|initial[-_]advertise[-_]peer[-_]urls|listen[-_](peer|client)[-_]urls|advertise[-_]client[-_]urls)$')
                    || (has(self.config) && k in self.config && self.config[k] == oldSelf.config[k])))
                default:
                  count: 3
                  replaceAfter: 600
                  clientPort: 2379
                  peerPort: 2380
              mds:
                description: The metadata service (MDS), which manages topology, volumes and replica placement,
                  like a Ceph monitor.
                properties:
                  resources:
                    type: object
                    description: Resource requests and limits of the container
                    x-kubernetes-preserve-unknown-fields: true
                  placement:
                    description: Scheduling constraints for pods.
                    properties:
                      nodeSelector:
                        type: object
                        additionalProperties:
                          type: string
                        maxProperties: 100
                      tolerations:
                        items:
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        maxItems: 32
                        type: array
                      nodeAffinity:
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      priorityClassName:
                        maxLength: 253
                        type: string
                    type: object
                  config:
                    maxProperties: 100
                    type: object
                    description: Overrides for the daemon's configuration file. Dots in a key separate sections,
                      and values are YAML
                    additionalProperties:
                      maxLength: 4096
                      type: string
                  count:
                    default: 3
                    description: Number of MDS pods. One is the leader and the others are standbys
                    maximum: 7
                    minimum: 1
                    type: integer
                  port:
                    default: 6700
                    maximum: 65535
                    minimum: 1
                    type: integer
                  httpPort:
                    default: 6701
                    maximum: 65535
                    minimum: 1
                    type: integer
                type: object
                x-kubernetes-validations:
                - message: mds.port cannot change because chunkservers and attached volumes connect to it. Revert
                    the change
                  rule: has(self.port) == has(oldSelf.port) && (!has(self.port) || self.port == oldSelf.port)
                - message: 'mds.config: the name, addresses, cluster ID and etcd location of the MDS cannot change.
                    Revert the change'
                  rule: (!has(self.config) || self.config.all(k, !k.matches('^(name|cluster_id|listen|advertise|etcd|etcd[.](endpoints|prefix))$')
                    || (has(oldSelf.config) && k in oldSelf.config && oldSelf.config[k] == self.config[k]))) &&
                    (!has(oldSelf.config) || oldSelf.config.all(k, !k.matches('^(name|cluster_id|listen|advertise|etcd|etcd[.](endpoints|prefix))$')
                    || (has(self.config) && k in self.config && self.config[k] == oldSelf.config[k])))
                default:
                  count: 3
                  port: 6700
                  httpPort: 6701
              tls:
                description: Encryption and authentication of the cluster's traffic.
                properties:
                  mode:
                    default: Encrypt
                    description: All connections are authenticated with mutual TLS. AuthenticateOnly then leaves
                      the data unencrypted, and is for networks that encrypt already. The condition TlsModeApplied
                      shows the progress of a change
                    enum:
                    - Encrypt
                    - AuthenticateOnly
                    type: string
                type: object
                default:
                  mode: Encrypt
              credentials:
                description: Any change replaces both CAs, all certificates and the token keys within minutes. The
                  condition CredentialsReplaced shows the progress
                properties:
                  generation:
                    default: 0
                    description: Increase this number to replace the credentials after a leak
                    maximum: 2147483647
                    minimum: 0
                    type: integer
                  compromisedNodes:
                    items:
                      maxLength: 253
                      pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                      type: string
                    maxItems: 1000
                    type: array
                    description: Nodes that an intruder has controlled. They get no certificate, and no new key
                      is written while one of them could read it
                type: object
              placement:
                description: Default placement for daemons that do not set their own
                properties:
                  nodeSelector:
                    type: object
                    additionalProperties:
                      type: string
                    maxProperties: 100
                  tolerations:
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    maxItems: 32
                    type: array
                  nodeAffinity:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  priorityClassName:
                    maxLength: 253
                    type: string
                type: object
              logLevel:
                default: info
                enum:
                - debug
                - info
                - warning
                - error
                type: string
              cleanupConfirm:
                enum:
                - Confirm
                - ''
                type: string
                description: If set to Confirm, deleting the cluster proceeds even if volumes exist, and wipes the
                  daemons' data from the nodes
              earlierData:
                description: A new cluster whose nodes hold an earlier cluster's data waits for this choice. The
                  condition EarlierData has the ID. It has no effect once the cluster has started
                properties:
                  adopt:
                    maxLength: 100
                    pattern: ^[A-Za-z0-9][A-Za-z0-9_-]*$
                    type: string
                    description: ID of the earlier cluster that this one continues, with all its volumes and files
                  erase:
                    items:
                      maxLength: 100
                      pattern: ^[A-Za-z0-9][A-Za-z0-9_-]*$
                      type: string
                    maxItems: 1000
                    type: array
                    description: IDs of the earlier clusters whose data is erased from the nodes. THAT DATA IS LOST
                type: object
              backup:
                description: Target for the backups of volumes and shared files. The metadata is backed up to it
                  automatically
                properties:
                  s3:
                    description: S3 bucket outside this cluster
                    properties:
                      caBundle:
                        maxLength: 65536
                        type: string
                        description: CA certificates of the server in PEM format, if its CA is private
                      addressingStyle:
                        enum:
                        - virtual
                        - path
                        type: string
                        description: Whether the bucket is named in the host name or in the path (the default)
                      proxy:
                        maxLength: 512
                        pattern: ^https?://\S+$
                        type: string
                        description: URL of an HTTP proxy
                      serverSideEncryption:
                        enum:
                        - AES256
                        - aws:kms
                        type: string
                        description: The encryption to request for every upload
                      kmsKeyId:
                        maxLength: 2048
                        type: string
                        description: The key for aws:kms
                      timeoutSeconds:
                        maximum: 9999
                        minimum: 1
                        type: integer
                        description: Request timeout; the default is 30
                      bucket:
                        description: Name of an existing bucket
                        maxLength: 255
                        pattern: ^[A-Za-z0-9][A-Za-z0-9._-]*$
                        type: string
                      path:
                        maxLength: 512
                        pattern: ^\S*$
                        type: string
                        description: Key prefix within the bucket
                      endpoint:
                        maxLength: 512
                        pattern: ^https?://\S+$
                        type: string
                        description: URL of the S3 server. Defaults to Amazon S3
                      region:
                        maxLength: 64
                        type: string
                        description: Region of the bucket
                      secretRef:
                        description: S3 credentials. If unset, the node's IAM role is used
                        properties:
                          name:
                            description: Secret in this namespace with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
                              A file system also uses AWS_SESSION_TOKEN if it is present
                            maxLength: 253
                            pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                            type: string
                        required:
                        - name
                        type: object
                    required:
                    - bucket
                    type: object
                  metadata:
                    description: The periodic backups of the cluster's metadata.
                    properties:
                      intervalSeconds:
                        default: 3600
                        description: Time between two backups
                        maximum: 86400
                        minimum: 10
                        type: integer
                      keep:
                        default: 48
                        description: Number of most recent backups to keep
                        maximum: 1000
                        minimum: 1
                        type: integer
                    type: object
                    default:
                      intervalSeconds: 3600
                      keep: 48
                  defaultSchedule:
                    description: The backups of the PVCs that no CurveSnapshotSchedule of a tenant backs up, and
                      that have not opted out.
                    properties:
                      enabled:
                        default: true
                        description: Whether such PVCs are backed up
                        type: boolean
                      schedule:
                        default: 0 2 * * *
                        description: Five cron fields, or a name such as @daily
                        maxLength: 128
                        pattern: ^(@(hourly|daily|midnight|weekly|monthly|yearly|annually)|([0-9A-Za-z*?,/-]+ +){4}[0-9A-Za-z*?,/-]+)$
                        type: string
                      timeZone:
                        default: UTC
                        description: Time zone of the schedule, such as Europe/Berlin
                        maxLength: 64
                        minLength: 1
                        type: string
                      keep:
                        default: 14
                        description: Number of backups to keep for each PVC
                        maximum: 10000
                        minimum: 1
                        type: integer
                      keepDeletedDays:
                        default: 30
                        description: Days for which the backups of a PVC are kept after it is deleted or has opted
                          out
                        maximum: 36500
                        minimum: 1
                        type: integer
                    type: object
                    default:
                      enabled: true
                      schedule: 0 2 * * *
                      timeZone: UTC
                      keep: 14
                      keepDeletedDays: 30
                  restoreFrom:
                    description: A former cluster. Each new PVC is filled once from that cluster's newest backup
                      of its namespace and name.
                    properties:
                      clusterId:
                        description: The status.clusterId of the former cluster. It has no effect in the cluster
                          that has this ID
                        maxLength: 100
                        pattern: ^[A-Za-z0-9_-]+$
                        type: string
                      at:
                        maxLength: 25
                        pattern: ^[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9]{2}:[0-9]{2}(:[0-9]{2})?(Z|[+-][0-9]{2}:[0-9]{2})$
                        type: string
                        description: Ignore the backups after this time, such as 2027-01-31T12:00Z
                    required:
                    - clusterId
                    type: object
                required:
                - s3
                type: object
              encryption:
                description: Keys for volumes, file systems and all backups. Required with backup
                properties:
                  secretName:
                    description: Existing Secret whose key keys.json holds a keyring from `curve key generate`.
                      Keep a copy of it outside the cluster
                    maxLength: 253
                    minLength: 1
                    type: string
                required:
                - secretName
                type: object
              snapShotClone:
                description: The service that makes backups and copies volumes. It always runs
                properties:
                  resources:
                    type: object
                    description: Resource requests and limits of the container
                    x-kubernetes-preserve-unknown-fields: true
                  placement:
                    description: Scheduling constraints for pods.
                    properties:
                      nodeSelector:
                        type: object
                        additionalProperties:
                          type: string
                        maxProperties: 100
                      tolerations:
                        items:
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        maxItems: 32
                        type: array
                      nodeAffinity:
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      priorityClassName:
                        maxLength: 253
                        type: string
                    type: object
                  config:
                    maxProperties: 100
                    type: object
                    description: Overrides for the daemon's configuration file. Dots in a key separate sections,
                      and values are YAML
                    additionalProperties:
                      maxLength: 4096
                      type: string
                  count:
                    default: 1
                    description: Number of pods, which share the work of backups and restores
                    maximum: 7
                    minimum: 1
                    type: integer
                  bytesPerSecond:
                    maxLength: 32
                    pattern: ^[0-9]+(\.[0-9]+)?([KMGTPE]i?|k)?$
                    type: string
                    description: Limit on the data that each pod transfers. Defaults to 128Mi
                  serviceAccountName:
                    maxLength: 253
                    pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                    type: string
                    description: Existing ServiceAccount for the pods, if the bucket of the backups or of a file
                      system is accessed with a workload identity
                  restUsersSecret:
                    maxLength: 253
                    type: string
                    description: Secret whose keys are user names and whose values are passwords. It enables the
                      REST interface
                  port:
                    default: 5555
                    description: Port of the REST interface
                    maximum: 65535
                    minimum: 1
                    type: integer
                  httpPort:
                    default: 5557
                    maximum: 65535
                    minimum: 1
                    type: integer
                type: object
              dashboard:
                description: The web dashboard. It does not run by default
                properties:
                  enabled:
                    default: false
                    description: Whether to run the dashboard. It needs the ServiceAccount that the Helm chart creates
                    type: boolean
                  actions:
                    description: The changes that users can make in the dashboard.
                    properties:
                      enabled:
                        default: false
                        description: Let users make the changes that Kubernetes RBAC allows them. This gives the
                          dashboard's pod the administrator's certificate
                        type: boolean
                    type: object
                    default:
                      enabled: false
                  resources:
                    type: object
                    description: Resource requests and limits of the container
                    x-kubernetes-preserve-unknown-fields: true
                  placement:
                    description: Scheduling constraints for pods.
                    properties:
                      nodeSelector:
                        type: object
                        additionalProperties:
                          type: string
                        maxProperties: 100
                      tolerations:
                        items:
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        maxItems: 32
                        type: array
                      nodeAffinity:
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      priorityClassName:
                        maxLength: 253
                        type: string
                    type: object
                type: object
              storage:
                description: Disks and their chunkservers. Without it, the cluster has only file systems in S3
                properties:
                  resources:
                    type: object
                    description: Resource requests and limits of the container
                    x-kubernetes-preserve-unknown-fields: true
                  placement:
                    description: Scheduling constraints for pods.
                    properties:
                      nodeSelector:
                        type: object
                        additionalProperties:
                          type: string
                        maxProperties: 100
                      tolerations:
                        items:
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        maxItems: 32
                        type: array
                      nodeAffinity:
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      priorityClassName:
                        maxLength: 253
                        type: string
                    type: object
                  config:
                    maxProperties: 100
                    type: object
                    description: Overrides for the daemon's configuration file. Dots in a key separate sections,
                      and values are YAML
                    additionalProperties:
                      maxLength: 4096
                      type: string
                  nodeSelector:
                    type: object
                    description: Use every Linux node that has these labels and whose taints are tolerated. {} selects
                      all nodes
                    additionalProperties:
                      type: string
                    maxProperties: 100
                  nodes:
                    items:
                      description: A node that runs chunkservers. Its disks default to storage.devices and storage.directories.
                      properties:
                        name:
                          description: Name of the Kubernetes node
                          maxLength: 253
                          pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                          type: string
                        zone:
                          maxLength: 63
                          pattern: ^[a-zA-Z0-9]([a-zA-Z0-9._-]*[a-zA-Z0-9])?$
                          type: string
                        devices:
                          items:
                            description: A block device that one chunkserver formats and uses.
                            properties:
                              name:
                                description: 'Block device: /dev/vdc, vdc, or a stable /dev/disk/by-id/... path'
                                maxLength: 512
                                pattern: ^[^\s]+$
                                type: string
                              percentage:
                                default: 90
                                description: Percentage of the disk to preallocate as chunk files
                                maximum: 100
                                minimum: 1
                                type: integer
                              pool:
                                maxLength: 24
                                pattern: ^[a-z0-9]([a-z0-9-]*[a-z0-9])?$
                                type: string
                                description: Name of a pool in storage.pools. Defaults to the one named default.
                                  It cannot change
                            required: &id001
                            - name
                            type: object
                          maxItems: 64
                          type: array
                        directories:
                          items:
                            description: A host directory that one chunkserver uses.
                            properties:
                              path:
                                maxLength: 512
                                pattern: ^/[^\s:]*$
                                type: string
                                description: Path on the node, created if missing. Defaults to a directory in dataDir
                                  that is named after the cluster
                              size:
                                maxLength: 32
                                pattern: ^[0-9]+(\.[0-9]+)?([KMGTPE]i?|k)?$
                                type: string
                                description: Space to preallocate as chunk files
                              percentage:
                                maximum: 100
                                minimum: 1
                                type: integer
                                description: Percentage of the free space at the first start to preallocate, instead
                                  of a size. If the file system holds other data, at least a fifth of it stays free
                              pool:
                                maxLength: 24
                                pattern: ^[a-z0-9]([a-z0-9-]*[a-z0-9])?$
                                type: string
                                description: Name of a pool in storage.pools. Defaults to the one named default.
                                  It cannot change
                            type: object
                            x-kubernetes-validations:
                            - &id002
                              message: set either size or percentage of a directory, not both
                              rule: '!(has(self.size) && has(self.percentage))'
                          maxItems: 64
                          type: array
                      required:
                      - name
                      type: object
                    maxItems: 1000
                    type: array
                    description: Storage nodes by name, in addition to those that nodeSelector selects. An entry
                      can give its node a zone and its own disks
                  devices:
                    items:
                      description: A block device that one chunkserver formats and uses.
                      properties:
                        name:
                          description: 'Block device: /dev/vdc, vdc, or a stable /dev/disk/by-id/... path'
                          maxLength: 512
                          pattern: ^[^\s]+$
                          type: string
                        percentage:
                          default: 90
                          description: Percentage of the disk to preallocate as chunk files
                          maximum: 100
                          minimum: 1
                          type: integer
                        pool:
                          maxLength: 24
                          pattern: ^[a-z0-9]([a-z0-9-]*[a-z0-9])?$
                          type: string
                          description: Name of a pool in storage.pools. Defaults to the one named default. It cannot
                            change
                      required: *id001
                      type: object
                    maxItems: 64
                    type: array
                  directories:
                    items:
                      description: A host directory that one chunkserver uses.
                      properties:
                        path:
                          maxLength: 512
                          pattern: ^/[^\s:]*$
                          type: string
                          description: Path on the node, created if missing. Defaults to a directory in dataDir
                            that is named after the cluster
                        size:
                          maxLength: 32
                          pattern: ^[0-9]+(\.[0-9]+)?([KMGTPE]i?|k)?$
                          type: string
                          description: Space to preallocate as chunk files
                        percentage:
                          maximum: 100
                          minimum: 1
                          type: integer
                          description: Percentage of the free space at the first start to preallocate, instead of
                            a size. If the file system holds other data, at least a fifth of it stays free
                        pool:
                          maxLength: 24
                          pattern: ^[a-z0-9]([a-z0-9-]*[a-z0-9])?$
                          type: string
                          description: Name of a pool in storage.pools. Defaults to the one named default. It cannot
                            change
                      type: object
                      x-kubernetes-validations:
                      - *id002
                    maxItems: 64
                    type: array
                  volumeClaimSets:
                    items:
                      description: A group of chunkservers that each store their data on a PersistentVolumeClaim
                        and can move between nodes.
                      properties:
                        name:
                          description: Name of the set
                          maxLength: 63
                          pattern: ^[a-z0-9]([a-z0-9-]*[a-z0-9])?$
                          type: string
                        count:
                          default: 3
                          description: Number of daemons
                          maximum: 1000
                          minimum: 1
                          type: integer
                        storageClassName:
                          description: StorageClass of the PVCs. It must not be served by this cluster, and should
                            have the volumeBindingMode WaitForFirstConsumer
                          maxLength: 253
                          minLength: 1
                          type: string
                        size:
                          description: Size of each PVC
                          maxLength: 32
                          pattern: ^[0-9]+(\.[0-9]+)?([KMGTPE]i?|k)?$
                          type: string
                        zones:
                          items:
                            maxLength: 63
                            pattern: ^[a-zA-Z0-9]([a-zA-Z0-9._-]*[a-zA-Z0-9])?$
                            type: string
                          maxItems: 32
                          type: array
                          description: Values of the node label topology.kubernetes.io/zone over which the daemons
                            are spread evenly. Without them, each daemon is its own zone and needs its own node
                        percentage:
                          default: 90
                          description: Percentage of the free space to preallocate as chunk files
                          maximum: 100
                          minimum: 1
                          type: integer
                        pool:
                          maxLength: 24
                          pattern: ^[a-z0-9]([a-z0-9-]*[a-z0-9])?$
                          type: string
                          description: Name of a pool in storage.pools. Defaults to the one named default. It cannot
                            change
                      required:
                      - name
                      - storageClassName
                      - size
                      type: object
                      x-kubernetes-validations:
                      - message: size and storageClassName of a volume claim set cannot change. Add a set with another
                          name, and remove this one
                        rule: self.size == oldSelf.size && self.storageClassName == oldSelf.storageClassName
                    maxItems: 16
                    type: array
                    description: Chunkservers on PersistentVolumeClaims, instead of on the disks of storage nodes
                    x-kubernetes-list-map-keys:
                    - name
                    x-kubernetes-list-type: map
                  processesPerDisk:
                    default: 1
                    description: Number of processes in each chunkserver's pod, so that a fast disk can use that
                      many cores. It can only be increased, and does not apply to local pools
                    maximum: 8
                    minimum: 1
                    type: integer
                  port:
                    default: 8200
                    maximum: 65535
                    minimum: 1
                    type: integer
                  httpPort:
                    default: 8201
                    maximum: 65535
                    minimum: 1
                    type: integer
                  wipeDevices:
                    default: false
                    description: Format devices that hold other data. THAT DATA IS LOST. By default such devices
                      are refused
                    type: boolean
                  rebuildBytesPerSecond:
                    maxLength: 32
                    pattern: ^[0-9]+(\.[0-9]+)?([KMGTPE]i?|k)?$
                    type: string
                    description: Limit on the data that each chunkserver sends to rebuild or move replicas. At least
                      1Mi. Defaults to 200Mi
                  pools:
                    default:
                    - name: default
                      local: false
                    description: The pools from which StorageClasses choose. Each disk belongs to one. The list
                      must include the one named default
                    items:
                      description: A group of disks in which block volumes are stored with the same number of replicas.
                      properties:
                        name:
                          maxLength: 24
                          pattern: ^[a-z0-9]([a-z0-9-]*[a-z0-9])?$
                          type: string
                        local:
                          default: false
                          description: Store each volume once, on the node of its pod. The volume is lost with that
                            node or disk. It cannot change
                          type: boolean
                        replicas:
                          maximum: 7
                          minimum: 1
                          type: integer
                          description: Number of replicas. Defaults to 3. 2 is refused, because both would be needed
                            for any I/O
                        zones:
                          maximum: 7
                          minimum: 1
                          type: integer
                          description: Number of distinct zones that each copyset spans. Defaults to replicas
                        copysets:
                          maximum: 100000
                          minimum: 1
                          type: integer
                          description: Fixed total number of copysets. By default it grows with the disks
                        scatterWidth:
                          maximum: 100
                          minimum: 0
                          type: integer
                      required:
                      - name
                      type: object
                      x-kubernetes-validations:
                      - message: 'the default pool cannot be local: add a pool with another name'
                        rule: '!self.local || self.name != ''default'''
                      - message: 'a local pool always has one replica: remove replicas, zones, copysets and scatterWidth'
                        rule: '!self.local || !(has(self.replicas) || has(self.zones) || has(self.copysets) || has(self.scatterWidth))'
                      - message: 'local cannot change: add a pool with another name instead'
                        rule: self.local == oldSelf.local
                    maxItems: 16
                    type: array
                    x-kubernetes-list-map-keys:
                    - name
                    x-kubernetes-list-type: map
                    x-kubernetes-validations:
                    - message: 'storage.pools lacks the default pool: add {name: default}'
                      rule: self.exists(p, p.name == 'default')
                type: object
                x-kubernetes-validations:
                - message: 'storage selects no nodes: set nodeSelector ({} selects all nodes), nodes or volumeClaimSets'
                  rule: has(self.nodeSelector) || has(self.nodes) || has(self.volumeClaimSets)
                - message: 'storage.config: a chunkserver''s name, addresses, topology and data directory cannot
                    change. Revert the change'
                  rule: (!has(self.config) || self.config.all(k, !k.matches('^(name|data|listen|advertise|mds|server|zone|pool)$')
                    || (has(oldSelf.config) && k in oldSelf.config && oldSelf.config[k] == self.config[k]))) &&
                    (!has(oldSelf.config) || oldSelf.config.all(k, !k.matches('^(name|data|listen|advertise|mds|server|zone|pool)$')
                    || (has(self.config) && k in self.config && self.config[k] == oldSelf.config[k])))
                - message: storage.processesPerDisk cannot decrease, because each process stores a part of the disk's
                    data
                  rule: self.processesPerDisk >= oldSelf.processesPerDisk
                - message: storage.processesPerDisk above 1 needs pools with as many zones as replicas
                  rule: 'self.processesPerDisk == 1 || self.pools.all(p, !has(p.zones) || p.zones >= (has(p.replicas)
                    ? p.replicas : 3))'
              metaserver:
                description: Metaservers for shared file systems. None run by default; {} enables them with default
                  settings
                properties:
                  resources:
                    type: object
                    description: Resource requests and limits of the container
                    x-kubernetes-preserve-unknown-fields: true
                  placement:
                    description: Scheduling constraints for pods.
                    properties:
                      nodeSelector:
                        type: object
                        additionalProperties:
                          type: string
                        maxProperties: 100
                      tolerations:
                        items:
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        maxItems: 32
                        type: array
                      nodeAffinity:
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      priorityClassName:
                        maxLength: 253
                        type: string
                    type: object
                  config:
                    maxProperties: 100
                    type: object
                    description: Overrides for the daemon's configuration file. Dots in a key separate sections,
                      and values are YAML
                    additionalProperties:
                      maxLength: 4096
                      type: string
                  count:
                    maximum: 100
                    minimum: 1
                    type: integer
                    description: Number of metaservers, one per node. Defaults to the pool's replicas, or to the
                      number of listed nodes if that is larger. Storage nodes that a selector finds do not count
                  nodes:
                    items:
                      maxLength: 253
                      pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                      type: string
                    maxItems: 100
                    type: array
                    description: Nodes for the metaservers. By default they run on storage nodes in distinct zones
                  directory:
                    maxLength: 512
                    pattern: ^/[^\s:]*$
                    type: string
                    description: Host directory in which new metaservers create meta0, meta1 and so on. Defaults
                      to a directory named after the cluster in dataDir, or in /var/lib/curve-meta if dataDir is
                      a chunkserver's disk
                  volumeClaimSets:
                    items:
                      description: A group of daemons that each store their data on a PersistentVolumeClaim and
                        can move between nodes.
                      properties:
                        name:
                          description: Name of the set
                          maxLength: 63
                          pattern: ^[a-z0-9]([a-z0-9-]*[a-z0-9])?$
                          type: string
                        count:
                          default: 3
                          description: Number of daemons
                          maximum: 1000
                          minimum: 1
                          type: integer
                        storageClassName:
                          description: StorageClass of the PVCs. It must not be served by this cluster, and should
                            have the volumeBindingMode WaitForFirstConsumer
                          maxLength: 253
                          minLength: 1
                          type: string
                        size:
                          description: Size of each PVC
                          maxLength: 32
                          pattern: ^[0-9]+(\.[0-9]+)?([KMGTPE]i?|k)?$
                          type: string
                        zones:
                          items:
                            maxLength: 63
                            pattern: ^[a-zA-Z0-9]([a-zA-Z0-9._-]*[a-zA-Z0-9])?$
                            type: string
                          maxItems: 32
                          type: array
                          description: Values of the node label topology.kubernetes.io/zone over which the daemons
                            are spread evenly. Without them, each daemon is its own zone and needs its own node
                      required:
                      - name
                      - storageClassName
                      - size
                      type: object
                      x-kubernetes-validations:
                      - message: size and storageClassName of a volume claim set cannot change. Add a set with another
                          name, and remove this one
                        rule: self.size == oldSelf.size && self.storageClassName == oldSelf.storageClassName
                    maxItems: 16
                    type: array
                    description: Metaservers on PersistentVolumeClaims, instead of count, nodes and directory
                    x-kubernetes-list-map-keys:
                    - name
                    x-kubernetes-list-type: map
                  port:
                    default: 6800
                    maximum: 65535
                    minimum: 1
                    type: integer
                  httpPort:
                    default: 6801
                    maximum: 65535
                    minimum: 1
                    type: integer
                  pool:
                    description: The pool in which file system metadata is stored.
                    properties:
                      replicas:
                        maximum: 7
                        minimum: 1
                        type: integer
                        description: Number of replicas. Defaults to that of the default pool, or 3 without storage
                      zones:
                        maximum: 7
                        minimum: 1
                        type: integer
                        description: Number of distinct zones that each copyset spans
                      copysets:
                        maximum: 1000
                        minimum: 1
                        type: integer
                        description: Fixed total number of copysets. By default it grows with the metaservers
                    type: object
                    default: {}
                  worker:
                    description: The worker that compacts files and frees space in all file systems. It always runs,
                      by default with the placement of the metaservers
                    properties:
                      resources:
                        type: object
                        description: Resource requests and limits of the container
                        x-kubernetes-preserve-unknown-fields: true
                      placement:
                        description: Scheduling constraints for pods.
                        properties:
                          nodeSelector:
                            type: object
                            additionalProperties:
                              type: string
                            maxProperties: 100
                          tolerations:
                            items:
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            maxItems: 32
                            type: array
                          nodeAffinity:
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          priorityClassName:
                            maxLength: 253
                            type: string
                        type: object
                      config:
                        maxProperties: 100
                        type: object
                        description: Overrides for the daemon's configuration file. Dots in a key separate sections,
                          and values are YAML
                        additionalProperties:
                          maxLength: 4096
                          type: string
                      serviceAccountName:
                        maxLength: 253
                        pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                        type: string
                        description: Existing ServiceAccount for the pod, if a bucket is accessed with a workload
                          identity
                    type: object
                    x-kubernetes-validations:
                    - message: metaserver.worker.config must not set http or mds, which the operator manages. Remove
                        those keys
                      rule: '!has(self.config) || !(''http'' in self.config || ''mds'' in self.config)'
                type: object
                x-kubernetes-validations:
                - message: 'metaserver.config: a metaserver''s name, addresses, topology and data directory cannot
                    change. Revert the change'
                  rule: (!has(self.config) || self.config.all(k, !k.matches('^(name|data|listen|advertise|mds|server|zone|pool)$')
                    || (has(oldSelf.config) && k in oldSelf.config && oldSelf.config[k] == self.config[k]))) &&
                    (!has(oldSelf.config) || oldSelf.config.all(k, !k.matches('^(name|data|listen|advertise|mds|server|zone|pool)$')
                    || (has(self.config) && k in self.config && self.config[k] == oldSelf.config[k])))
            type: object
            x-kubernetes-validations:
            - message: 'the cluster would store nothing: set storage for block volumes, metaserver for file systems,
                or both'
              rule: has(self.storage) || has(self.metaserver)
            - message: backup requires encryption.secretName, because all backups are encrypted. Name the Secret
                with the keyring there
              rule: '!has(self.backup) || has(self.encryption)'
            - message: storage cannot be added to or removed from an existing cluster. Revert the change; a cluster
                without data can be deleted and recreated
              rule: has(self.storage) == has(oldSelf.storage)
            - message: 'the data directory cannot change: the daemons'' data would be left behind. Revert the change
                to dataDir; a cluster without data can be deleted and recreated'
              rule: '(has(self.dataDir) ? self.dataDir : ''/var/lib/curve'') == (has(oldSelf.dataDir) ? oldSelf.dataDir
                : ''/var/lib/curve'')'
          status:
            description: The observed state of a Curve cluster.
            properties:
              observedGeneration:
                type: integer
              phase:
                enum:
                - Pending
                - Creating
                - Ready
                - Unavailable
                - Updating
                - Deleting
                - Failed
                type: string
              health:
                enum:
                - Healthy
                - Degraded
                - Unavailable
                - Unknown
                type: string
              message:
                type: string
              reasons:
                description: Why health is not Healthy, with suggested remedies
                items:
                  type: string
                type: array
              waitingFor:
                description: What the operator is waiting for
                items:
                  type: string
                type: array
              notes:
                description: Remarks on the spec or the nodes that do not affect readiness
                items:
                  type: string
                type: array
              oldKernelNodes:
                description: Up to 100 nodes with a kernel before Linux 6.9, where a crash of a data process fails
                  the requests in flight
                items:
                  type: string
                type: array
              ready:
                description: Ready daemons out of the desired number
                type: string
              daemons:
                description: Pod counts by component.
                properties:
                  etcd:
                    description: The number of ready and desired pods of one component.
                    properties:
                      ready:
                        type: integer
                      desired:
                        type: integer
                    type: object
                  mds:
                    description: The number of ready and desired pods of one component.
                    properties:
                      ready:
                        type: integer
                      desired:
                        type: integer
                    type: object
                  chunkserver:
                    description: The number of ready and desired pods of one component.
                    properties:
                      ready:
                        type: integer
                      desired:
                        type: integer
                    type: object
                  metaserver:
                    description: The number of ready and desired pods of one component.
                    properties:
                      ready:
                        type: integer
                      desired:
                        type: integer
                    type: object
                  snapshotclone:
                    description: The number of ready and desired pods of one component.
                    properties:
                      ready:
                        type: integer
                      desired:
                        type: integer
                    type: object
                type: object
              disks:
                items:
                  description: The state of one chunkserver or metaserver and its disk.
                  properties:
                    name:
                      description: Name of the daemon's StatefulSet
                      type: string
                    node:
                      description: Node that holds the disk. Empty if the daemon uses a PersistentVolumeClaim
                      type: string
                    path:
                      description: Device, directory or name of the PersistentVolumeClaim
                      type: string
                    pool:
                      type: string
                    zone:
                      type: string
                    server:
                      description: Server name under which the daemon registers with the MDS
                      type: string
                    targetZone:
                      description: Zone to which the disk is moving while replicas are spread over more nodes
                      type: string
                    state:
                      enum: &id003
                      - Waiting
                      - Preparing
                      - Formatting
                      - Ready
                      - Failed
                      - Removed
                      type: string
                    progress:
                      description: Percentage of the chunk files that have been preallocated
                      type: integer
                    message:
                      type: string
                    id:
                      description: Last known ID of the daemon in the MDS, or 0 if unknown
                      type: integer
                    replaces:
                      description: IDs of the disks that this one replaced, until they are retired
                      items:
                        type: integer
                      type: array
                    removedAt:
                      description: Time at which the disk was removed from spec
                      type: string
                  required: &id004
                  - name
                  - node
                  - path
                  type: object
                type: array
              metaservers:
                items:
                  description: The state of one chunkserver or metaserver and its disk.
                  properties:
                    name:
                      description: Name of the daemon's StatefulSet
                      type: string
                    node:
                      description: Node that holds the disk. Empty if the daemon uses a PersistentVolumeClaim
                      type: string
                    path:
                      description: Device, directory or name of the PersistentVolumeClaim
                      type: string
                    pool:
                      type: string
                    zone:
                      type: string
                    server:
                      description: Server name under which the daemon registers with the MDS
                      type: string
                    targetZone:
                      description: Zone to which the disk is moving while replicas are spread over more nodes
                      type: string
                    state:
                      enum: *id003
                      type: string
                    progress:
                      description: Percentage of the chunk files that have been preallocated
                      type: integer
                    message:
                      type: string
                    id:
                      description: Last known ID of the daemon in the MDS, or 0 if unknown
                      type: integer
                    replaces:
                      description: IDs of the disks that this one replaced, until they are retired
                      items:
                        type: integer
                      type: array
                    removedAt:
                      description: Time at which the disk was removed from spec
                      type: string
                  required: *id004
                  type: object
                type: array
              metaserversReleased:
                description: Names of removed metaservers, whose directories are not reused
                items:
                  type: string
                type: array
              etcdMembers:
                items:
                  description: A current or former etcd member.
                  properties:
                    name:
                      description: Name of the member's StatefulSet
                      type: string
                    node:
                      description: Node that holds the member's data. Empty if it uses a PersistentVolumeClaim
                      type: string
                    state:
                      description: For a former member, Removed means that its data will be deleted, and Kept that
                        it will not
                      enum: &id005
                      - Voter
                      - Learner
                      - Removed
                      - Kept
                      type: string
                  required: &id006
                  - name
                  - node
                  type: object
                type: array
              etcdFormerMembers:
                description: Removed etcd members whose data still exists
                items:
                  description: A current or former etcd member.
                  properties:
                    name:
                      description: Name of the member's StatefulSet
                      type: string
                    node:
                      description: Node that holds the member's data. Empty if it uses a PersistentVolumeClaim
                      type: string
                    state:
                      description: For a former member, Removed means that its data will be deleted, and Kept that
                        it will not
                      enum: *id005
                      type: string
                  required: *id006
                  type: object
                type: array
              etcdOutage:
                description: Present while etcd has no quorum
                properties:
                  token:
                    description: Value for the annotation recreate-etcd, which is valid only for this outage
                    type: string
                  survivors:
                    description: Members that are running with their data, the most up to date first
                    items:
                      type: string
                    type: array
                required:
                - token
                type: object
              copysets:
                description: Counts of copysets, the Raft groups that replicate data. An available copyset has a
                  quorum.
                properties:
                  total:
                    type: integer
                  healthy:
                    type: integer
                  available:
                    type: integer
                type: object
              poolUsage:
                description: Used and total space of each pool, after replication
                type: string
              pools:
                items:
                  description: The health and usage of one pool. For a local pool, these are the sums over all nodes.
                  properties:
                    name:
                      type: string
                    replicas:
                      type: integer
                    copysets:
                      type: integer
                    copysetsHealthy:
                      type: integer
                    capacity:
                      type: string
                    used:
                      type: string
                  required:
                  - name
                  type: object
                maxItems: 2000
                type: array
              volumes:
                type: integer
              storeVolumes:
                description: Number of volumes that are the object store of a CurveFilesystem
                type: integer
              filesystems:
                type: integer
              filesystemsInUse:
                description: Number of file systems that block the cluster's deletion
                type: integer
              deletionBlockers:
                description: Names of the volumes and file systems that block the cluster's deletion
                type: string
              clusterId:
                description: ID of the cluster, once the MDS has reported it
                type: string
              poolCreated:
                description: Whether the default pool has been created, so that volumes may exist
                type: boolean
              metaPoolCreated:
                description: Whether the metaserver pool has been created, so that file systems may exist
                type: boolean
              featureLevel:
                description: Feature level that the MDS last reported, or 0 if unknown
                type: integer
              lastBackup:
                description: Time of the last successful metadata backup
                type: string
              rescueTime:
                description: Since when a rescue has awaited its acceptance. No scheduled snapshot expires meanwhile
                type: string
              mdsLeader:
                type: string
              version:
                type: string
              versions:
                description: Versions of the running daemons. There are several during an upgrade
                items:
                  type: string
                type: array
              secretSuffix:
                description: Suffix of the names of the Secrets with keys. It changes when they are replaced
                type: string
              endpoints:
                description: The addresses and objects that clients need to connect to the cluster.
                properties:
                  mds:
                    items:
                      type: string
                    type: array
                  etcd:
                    items:
                      type: string
                    type: array
                  clientConfigMap:
                    type: string
                  clientSecret:
                    type: string
                type: object
              conditions:
                items:
                  description: A standard Kubernetes status condition.
                  properties:
                    type:
                      maxLength: 63
                      type: string
                    status:
                      enum:
                      - 'True'
                      - 'False'
                      - Unknown
                      type: string
                    reason:
                      maxLength: 128
                      type: string
                    message:
                      maxLength: 4096
                      type: string
                    lastTransitionTime:
                      format: date-time
                      type: string
                    observedGeneration:
                      type: integer
                  required:
                  - type
                  - status
                  - reason
                  - lastTransitionTime
                  type: object
                type: array
                x-kubernetes-list-map-keys:
                - type
                x-kubernetes-list-type: map
            type: object
            default:
              observedGeneration: 0
              phase: Pending
              message: 'no operator has reconciled this resource yet. If this persists, the namespace is not watched:
                add it to the Helm value operator.watchNamespaces'
        x-kubernetes-validations:
        - rule: size(self.metadata.name) <= 30
          message: a cluster's name can have at most 30 characters, because pod names are derived from it
        - rule: '!(has(self.status) && has(self.status.poolCreated) && self.status.poolCreated) || !has(self.spec.storage)
            || !has(oldSelf.spec.storage) || oldSelf.spec.storage.pools.all(old, self.spec.storage.pools.all(now,
            now.name != old.name || ((has(old.replicas) ? old.replicas : 3) == (has(now.replicas) ? now.replicas
            : 3) && has(now.zones) == has(old.zones) && (!has(now.zones) || now.zones == old.zones) && has(now.copysets)
            == has(old.copysets) && (!has(now.copysets) || now.copysets == old.copysets))) || !(old.name == ''default''
            || has(self.status.pools) && self.status.pools.exists(p, p.name == old.name)))'
          message: replicas, zones and copysets in storage.pools cannot change after the pool is created. Revert
            the change
        - rule: '!(has(self.status) && has(self.status.poolCreated) && self.status.poolCreated) || !has(self.spec.etcd.endpoints)
            || !has(oldSelf.spec.etcd.endpoints) || size(oldSelf.spec.etcd.endpoints) == 0 || oldSelf.spec.etcd.endpoints.exists(one,
            one in self.spec.etcd.endpoints)'
          message: etcd.endpoints must keep one of the current addresses, or it could point to another etcd without
            the metadata. Add the new addresses first, then remove the old ones
        - rule: '!(has(self.status) && has(self.status.metaPoolCreated) && self.status.metaPoolCreated && has(oldSelf.spec.metaserver))
            || has(self.spec.metaserver)'
          message: 'metaserver cannot be removed after its pool is created, because it may hold file systems. Keep
            at least `metaserver: {}` in spec'
        - rule: '!(has(self.status) && has(self.status.metaPoolCreated) && self.status.metaPoolCreated && has(oldSelf.spec.metaserver))
            || !has(self.spec.metaserver) || (has(self.spec.metaserver.pool.replicas) == has(oldSelf.spec.metaserver.pool.replicas)
            && (!has(self.spec.metaserver.pool.replicas) || self.spec.metaserver.pool.replicas == oldSelf.spec.metaserver.pool.replicas)
            && has(self.spec.metaserver.pool.zones) == has(oldSelf.spec.metaserver.pool.zones) && (!has(self.spec.metaserver.pool.zones)
            || self.spec.metaserver.pool.zones == oldSelf.spec.metaserver.pool.zones) && has(self.spec.metaserver.pool.copysets)
            == has(oldSelf.spec.metaserver.pool.copysets) && (!has(self.spec.metaserver.pool.copysets) || self.spec.metaserver.pool.copysets
            == oldSelf.spec.metaserver.pool.copysets))'
          message: metaserver.pool cannot change after the pool is created. Revert the change
