# Generated from the models of curve_operator: change those, then run `make crds`.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: curvefilesystems.operator.curve.io
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    argocd.argoproj.io/sync-wave: '-1'
spec:
  group: operator.curve.io
  scope: Namespaced
  names:
    kind: CurveFilesystem
    listKind: CurveFilesystemList
    plural: curvefilesystems
    singular: curvefilesystem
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
    - name: Used
      type: string
      jsonPath: .status.used
    - name: Capacity
      type: string
      jsonPath: .status.space.capacity
    - name: Free
      type: string
      jsonPath: .status.space.free
    - name: Files
      type: integer
      jsonPath: .status.files
    - name: Mounts
      type: integer
      jsonPath: .status.mounts
    - name: Store
      type: string
      jsonPath: .status.store
      priority: 1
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
        description: A shared file system in a Curve cluster, and the object store for its data
        properties:
          apiVersion:
            type: string
          kind:
            type: string
          metadata:
            type: object
          spec:
            description: The desired state of a shared file system.
            properties:
              clusterName:
                default: curve
                description: Name of the CurveCluster in this namespace
                maxLength: 30
                pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                type: string
              encrypted:
                default: false
                description: Encrypt the contents of all files. It needs the cluster's spec.encryption, and cannot
                  change
                type: boolean
              s3:
                description: Store the file data in this S3 bucket
                properties:
                  caBundle:
                    maxLength: 65536
                    type: string
                    description: CA certificates of the server in PEM format, if its CA is private
                  addressingStyle:
                    enum: &id001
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
                    enum: &id002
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
                    description: S3 credentials. If unset, the workload identity or the node's IAM role is used
                    properties:
                      name:
                        description: Secret in this namespace with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
                          A file system also uses AWS_SESSION_TOKEN if it is present
                        maxLength: 253
                        pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                        type: string
                    required: &id003
                    - name
                    type: object
                required: &id004
                - bucket
                type: object
                x-kubernetes-validations:
                - &id005
                  message: s3.bucket and s3.path cannot change because the data is stored there. Revert the change
                  rule: has(self.bucket) == has(oldSelf.bucket) && (!has(self.bucket) || self.bucket == oldSelf.bucket)
                    && has(self.path) == has(oldSelf.path) && (!has(self.path) || self.path == oldSelf.path)
              objectServer:
                description: The object servers that store the file data if s3 is not set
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
                  pool:
                    maxLength: 24
                    pattern: ^[a-z0-9]([a-z0-9-]*[a-z0-9])?$
                    type: string
                    description: Pool of the volume. Defaults to the one named default. A change applies only to
                      stores that are added afterwards
                  size:
                    default: 10Gi
                    description: Initial size of the volume. Once the volume exists, it can only be increased
                    maxLength: 16
                    pattern: ^[1-9][0-9]{0,5}(\.[0-9]+)?[MGT]i?$
                    type: string
                  maxSize:
                    default: 100Gi
                    description: Size up to which the volume grows automatically while its pool has space. A value
                      that does not exceed size disables the growth
                    maxLength: 16
                    pattern: ^[1-9][0-9]{0,5}(\.[0-9]+)?[MGT]i?$
                    type: string
                  stores:
                    default: 1
                    description: Number of stores, each with its own volume and two object servers. size and maxSize
                      apply to each. Lowering it moves the data of the newest stores to the others, and then deletes
                      their volumes
                    maximum: 16
                    minimum: 1
                    type: integer
                  allocationUnit:
                    enum:
                    - 4Ki
                    - 8Ki
                    - 16Ki
                    - 32Ki
                    - 64Ki
                    - 128Ki
                    - 256Ki
                    - 512Ki
                    - 1Mi
                    type: string
                    description: Each object occupies a multiple of this size on the volume. Defaults to 4Ki. A
                      change applies only to stores that are added afterwards
                type: object
                x-kubernetes-validations:
                - message: objectServer.config must not set addresses or data locations, which the operator manages.
                    Remove those keys
                  rule: '!has(self.config) || self.config.all(k, !k.matches(''^(data|volume([.].*)?|advertise|listen|http)$''))'
                default:
                  size: 10Gi
                  maxSize: 100Gi
                  stores: 1
              tiering:
                description: Move unchanged files to an S3 bucket
                properties:
                  s3:
                    description: An S3 bucket that stores a file system's data.
                    properties:
                      caBundle:
                        maxLength: 65536
                        type: string
                        description: CA certificates of the server in PEM format, if its CA is private
                      addressingStyle:
                        enum: *id001
                        type: string
                        description: Whether the bucket is named in the host name or in the path (the default)
                      proxy:
                        maxLength: 512
                        pattern: ^https?://\S+$
                        type: string
                        description: URL of an HTTP proxy
                      serverSideEncryption:
                        enum: *id002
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
                        description: S3 credentials. If unset, the workload identity or the node's IAM role is used
                        properties:
                          name:
                            description: Secret in this namespace with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
                              A file system also uses AWS_SESSION_TOKEN if it is present
                            maxLength: 253
                            pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                            type: string
                        required: *id003
                        type: object
                    required: *id004
                    type: object
                    x-kubernetes-validations:
                    - *id005
                  afterDays:
                    default: 30
                    description: Days without any change after which a file of 1Mi or more moves
                    maximum: 36500
                    minimum: 1
                    type: integer
                required:
                - s3
                type: object
              metadataPartitions:
                maximum: 64
                minimum: 1
                type: integer
                description: Number of metadata partitions over which new PersistentVolumeClaims are spread. Defaults
                  to the number of metaservers, but at most the number of copysets in their pool. Partitions are
                  never removed
              quota:
                description: Quota of the whole file system. PersistentVolumeClaims in it also have their own quotas
                properties:
                  size:
                    maxLength: 16
                    pattern: ^[1-9][0-9]{0,5}(\.[0-9]+)?[MGT]i?$
                    type: string
                    description: Maximum total size of all files. Unlimited by default
                  files:
                    maximum: 1000000000000000
                    minimum: 1
                    type: integer
                    description: Maximum number of files and directories. Unlimited by default
                    format: int64
                type: object
            type: object
            x-kubernetes-validations:
            - message: clusterName cannot change because the file system is stored in that cluster. Revert the change
              rule: has(self.clusterName) == has(oldSelf.clusterName) && (!has(self.clusterName) || self.clusterName
                == oldSelf.clusterName)
            - message: objectServer.stores must be 1 if s3 is set, because further stores are volumes of the cluster
              rule: '!has(self.objectServer) || !has(self.objectServer.stores) || self.objectServer.stores == 1
                || !has(self.s3)'
            - message: encrypted cannot change. Revert the change, and clone the PVCs into another file system instead
              rule: (has(self.encrypted) && self.encrypted) == (has(oldSelf.encrypted) && oldSelf.encrypted)
            - message: 'a file system cannot move between S3 and its own object store: the data would be left behind.
                Revert the change to s3'
              rule: has(self.s3) == has(oldSelf.s3)
          status:
            description: The observed state of a shared file system.
            properties:
              observedGeneration:
                type: integer
              phase:
                enum:
                - Pending
                - Creating
                - Ready
                - Unavailable
                - Deleting
                - Failed
                type: string
              message:
                type: string
              waitingFor:
                description: What the operator is waiting for
                items:
                  type: string
                type: array
              notes:
                items:
                  type: string
                type: array
              id:
                description: ID of the file system in the MDS, once it has been created
                format: int64
                type: integer
              clusterId:
                description: ID of the cluster in which the file system was created
                type: string
              store:
                type: string
              stores:
                description: All object stores that may hold data
                items:
                  description: One object store of a file system.
                  properties:
                    id:
                      type: integer
                    location:
                      type: string
                    phase:
                      description: open, draining or moved
                      type: string
                    cold:
                      description: Whether the store receives only unchanged files
                      type: boolean
                  required:
                  - id
                  - location
                  - phase
                  type: object
                type: array
              volumeId:
                description: ID of the block volume that holds the data, if any
                format: int64
                type: integer
              usedBytes:
                format: int64
                type: integer
              used:
                type: string
              files:
                description: Number of files and directories, excluding the root
                format: int64
                type: integer
              space:
                description: The size of a file system's object store, and what the file system keeps in it.
                properties:
                  capacityBytes:
                    description: Current capacity of the store. 0 if it is unknown, as for S3
                    format: int64
                    type: integer
                  freeBytes:
                    description: Free space in the store. 0 if the capacity is unknown
                    format: int64
                    type: integer
                  limitBytes:
                    description: Capacity up to which the store can still grow automatically
                    format: int64
                    type: integer
                  liveBytes:
                    description: Data that applications can read
                    format: int64
                    type: integer
                  hiddenBytes:
                    description: Overwritten data that awaits compaction
                    format: int64
                    type: integer
                  pendingBytes:
                    description: Data that awaits deletion
                    format: int64
                    type: integer
                  trashBytes:
                    description: Data that can be restored from the trash
                    format: int64
                    type: integer
                  capacity:
                    type: string
                  free:
                    type: string
                type: object
              metadataPartitions:
                description: Number of metadata partitions
                type: integer
              mounts:
                type: integer
              inUse:
                description: What would be lost if the file system were deleted. Empty if nothing
                type: string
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
          message: a file system's name can have at most 30 characters, because pod names are derived from it
        - rule: self.metadata.name.matches('^[a-z][a-z0-9-]*$')
          message: a file system's name must begin with a letter and contain no dots, because it is used in the
            name of a Service
