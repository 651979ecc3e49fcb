# Generated from the models of curve_operator: change those, then run `make crds`.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: curveclusters.operator.curve.io
  annotations:
    helm.sh/resource-policy: keep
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
    - name: Capacity
      type: string
      jsonPath: .status.capacity.total
    - name: Used
      type: string
      jsonPath: .status.capacity.used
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
            properties:
              image:
                maxLength: 512
                minLength: 1
                pattern: ^\S+$
                type: string
                description: Curve image; the operator's own unless given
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
                description: Nodes of etcd and MDS, and of storage when storage names none
              dataDir:
                maxLength: 512
                pattern: ^/[^\s:]*$
                type: string
                description: Directory on the nodes for etcd and MDS; /var/lib/curve unless given
              etcd:
                properties:
                  resources:
                    type: object
                    description: Requests and limits of the container
                    x-kubernetes-preserve-unknown-fields: true
                  placement:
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
                    description: Keys of the daemon's configuration file (dots go into sections) and their values
                      as YAML
                    additionalProperties:
                      maxLength: 4096
                      type: string
                  count:
                    default: 3
                    description: 'Members; they are added and removed one by one. One keeps no copy: only for tests'
                    enum:
                    - 1
                    - 3
                    - 5
                    type: integer
                  replaceAfter:
                    default: 600
                    description: Seconds that a member may be away before another takes its place; on a cordoned
                      node at least two hours
                    maximum: 31536000
                    minimum: 10
                    type: integer
                  image:
                    maxLength: 512
                    minLength: 1
                    pattern: ^\S+$
                    type: string
                    description: The etcd project's own image unless given
                  endpoints:
                    items:
                      maxLength: 512
                      minLength: 1
                      type: string
                    maxItems: 16
                    type: array
                    description: host:port or http(s)://host:port of an existing etcd; the operator then runs none
                  tlsSecretName:
                    maxLength: 253
                    type: string
                    description: 'With endpoints: Secret with ca.crt, tls.crt and tls.key for the existing etcd'
                  volumeClaim:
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
                    description: Keep members on claims of a StorageClass; otherwise in directories of the nodes
                  backup:
                    properties:
                      schedule:
                        default: '@hourly'
                        description: As that of a CronJob
                        maxLength: 128
                        pattern: ^(@(hourly|daily|midnight|weekly|monthly|yearly|annually)|([0-9A-Za-z*?,/-]+ +){4}[0-9A-Za-z*?,/-]+)$
                        type: string
                      keep:
                        default: 48
                        description: The newest so many stay
                        maximum: 100000
                        minimum: 1
                        type: integer
                      volumeClaim:
                        maxLength: 253
                        pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                        type: string
                        description: Name of a PersistentVolumeClaim in this namespace, of other storage than this
                          cluster
                      s3:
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
                            description: It must exist
                            maxLength: 255
                            pattern: ^[A-Za-z0-9][A-Za-z0-9._-]*$
                            type: string
                          path:
                            maxLength: 512
                            pattern: ^\S*$
                            type: string
                            description: Within the bucket
                          endpoint:
                            maxLength: 512
                            pattern: ^https?://\S+$
                            type: string
                            description: URL of the server; Amazon's unless given
                          region:
                            maxLength: 64
                            type: string
                            description: Of the bucket
                          secretRef:
                            properties:
                              name:
                                description: Secret in this namespace with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY
                                maxLength: 253
                                pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                                type: string
                            required:
                            - name
                            type: object
                            description: Without it, the machines' own role is used
                        required:
                        - bucket
                        type: object
                        description: A bucket, in place of a claim
                    type: object
                    x-kubernetes-validations:
                    - message: 'etcd.backup needs one place: give volumeClaim or s3'
                      rule: has(self.volumeClaim) != has(self.s3)
                    description: Of the metadata, on a schedule; none unless given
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
                  port:
                    maximum: 65535
                    minimum: 1
                    type: integer
                    description: Older spelling of peerPort
                  listenPort:
                    maximum: 65535
                    minimum: 1
                    type: integer
                    description: Older spelling of clientPort
                type: object
                x-kubernetes-validations:
                - message: 'etcd.endpoints names an etcd that exists: remove etcd.volumeClaim, or remove the endpoints'
                  rule: '!has(self.endpoints) || size(self.endpoints) == 0 || !has(self.volumeClaim)'
                - message: 'a cluster cannot move between its own etcd and an existing one: the metadata would be
                    left behind. Set etcd.endpoints back'
                  rule: (has(self.endpoints) && size(self.endpoints) > 0) == (has(oldSelf.endpoints) && size(oldSelf.endpoints)
                    > 0)
                - message: 'etcd.peerPort cannot change: members keep their peers'' addresses with their data. Set
                    it back'
                  rule: '(has(self.port) ? self.port : self.peerPort) == (has(oldSelf.port) ? oldSelf.port : oldSelf.peerPort)'
                - message: 'etcd.clientPort cannot change: every MDS would lose etcd at once. Set it back'
                  rule: '(has(self.listenPort) ? self.listenPort : self.clientPort) == (has(oldSelf.listenPort)
                    ? oldSelf.listenPort : oldSelf.clientPort)'
                - message: 'etcd.volumeClaim cannot change: the members'' data would be left behind. Set it back;
                    a cluster without volumes can be deleted and made again'
                  rule: has(self.volumeClaim) == has(oldSelf.volumeClaim) && (!has(self.volumeClaim) || self.volumeClaim
                    == oldSelf.volumeClaim)
                - message: 'etcd.config: flags that name members, their addresses or their data cannot change. Set
                    them back'
                  rule: (!(has(self.config)) || self.config.all(k, !k.matches('^[-]*(?i:name|data[-_]dir|initial[-_]cluster|initial[-_]cluster[-_]token|initial[-_]advertise[-_]peer[-_]urls|listen[-_](peer|client)[-_]urls|advertise[-_]client[-_]urls)$')
                    || (has(oldSelf.config) && k in oldSelf.config && oldSelf.config[k] == self.config[k]))) &&
                    (!(has(oldSelf.config)) || oldSelf.config.all(k, !k.matches('^[-]*(?i:name|data[-_]dir|initial[-_]cluster|initial[-_]cluster[-_]token|initial[-_]advertise[-_]peer[-_]urls|listen[-_](peer|client)[-_]urls|advertise[-_]client[-_]urls)$')
                    || (has(self.config) && k in self.config && self.config[k] == oldSelf.config[k])))
                default:
                  count: 3
                  replaceAfter: 600
                  clientPort: 2379
                  peerPort: 2380
              mds:
                properties:
                  resources:
                    type: object
                    description: Requests and limits of the container
                    x-kubernetes-preserve-unknown-fields: true
                  placement:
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
                    description: Keys of the daemon's configuration file (dots go into sections) and their values
                      as YAML
                    additionalProperties:
                      maxLength: 4096
                      type: string
                  count:
                    default: 3
                    description: One is active, the others take over
                    maximum: 7
                    minimum: 1
                    type: integer
                  port:
                    default: 6700
                    maximum: 65535
                    minimum: 1
                    type: integer
                  httpPort:
                    maximum: 65535
                    minimum: 1
                    type: integer
                    description: Metrics and health; 6701 unless given
                  dummyPort:
                    maximum: 65535
                    minimum: 1
                    type: integer
                    description: Older spelling of httpPort
                  instances:
                    maximum: 7
                    minimum: 1
                    type: integer
                    description: Older spelling of count
                type: object
                x-kubernetes-validations:
                - message: 'mds.port cannot change: chunkservers and attached volumes know the MDS by it. Set it
                    back'
                  rule: has(self.port) == has(oldSelf.port) && (!has(self.port) || self.port == oldSelf.port)
                - message: 'mds.config: the MDS''s name, addresses, cluster and place in etcd cannot change. Set
                    them back'
                  rule: (!(has(self.config)) || self.config.all(k, !k.matches('^(name|cluster_id|listen|advertise|etcd|etcd[.](endpoints|prefix))$')
                    || (has(oldSelf.config) && k in oldSelf.config && oldSelf.config[k] == self.config[k]))) &&
                    (!(has(oldSelf.config)) || oldSelf.config.all(k, !k.matches('^(name|cluster_id|listen|advertise|etcd|etcd[.](endpoints|prefix))$')
                    || (has(self.config) && k in self.config && self.config[k] == oldSelf.config[k])))
                default:
                  count: 3
                  port: 6700
              tls:
                properties:
                  enabled:
                    default: true
                    description: Mutual TLS between all daemons and clients; certificates are made and renewed by
                      the operator
                    type: boolean
                    x-kubernetes-validations:
                    - message: tls.enabled cannot change on a running cluster
                      rule: self == oldSelf
                  sharedCertificate:
                    type: boolean
                    description: 'Whether Secret <name>-client-tls holds a certificate that may do everything, as
                      drivers before 0.2.0 need it on every node. Unset: a cluster that has one keeps it until the
                      driver is upgraded and the feature level has risen to 2'
                type: object
                default:
                  enabled: true
              placement:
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
                description: Of every daemon that gives none of its own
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
                - confirm
                - ''
                type: string
                description: 'Confirm: deletion goes ahead while volumes exist, and the daemons'' data on the nodes
                  is removed'
              curveVersion:
                properties:
                  image:
                    maxLength: 512
                    minLength: 1
                    pattern: ^\S+$
                    type: string
                    description: Image of all daemons; `spec.image` is the present spelling
                  imagePullPolicy:
                    enum:
                    - IfNotPresent
                    - Always
                    - Never
                    - ''
                    type: string
                type: object
              hostDataDir:
                maxLength: 512
                pattern: ^/[^\s:]*$
                type: string
                description: Older spelling of dataDir
              dataDirHostPath:
                maxLength: 512
                pattern: ^/[^\s:]*$
                type: string
                description: Older spelling of dataDir
              logDir:
                maxLength: 512
                pattern: ^/[^\s:]*$
                type: string
                description: 'Not used: daemons log to standard error'
              logDirHostPath:
                maxLength: 512
                pattern: ^/[^\s:]*$
                type: string
                description: 'Not used: daemons log to standard error'
              snapShotClone:
                properties:
                  enable:
                    default: false
                    type: boolean
                  port:
                    maximum: 65535
                    minimum: 1
                    type: integer
                  dummyPort:
                    maximum: 65535
                    minimum: 1
                    type: integer
                  proxyPort:
                    maximum: 65535
                    minimum: 1
                    type: integer
                  s3Config:
                    properties:
                      ak:
                        maxLength: 256
                        type: string
                        description: 'Not used: keys do not belong in a resource'
                      sk:
                        maxLength: 256
                        type: string
                        description: 'Not used: keys do not belong in a resource'
                      nosAddress:
                        maxLength: 512
                        type: string
                      bucketName:
                        maxLength: 256
                        type: string
                    type: object
                  s3:
                    properties:
                      ak:
                        maxLength: 256
                        type: string
                        description: 'Not used: keys do not belong in a resource'
                      sk:
                        maxLength: 256
                        type: string
                        description: 'Not used: keys do not belong in a resource'
                      nosAddress:
                        maxLength: 512
                        type: string
                      bucketName:
                        maxLength: 256
                        type: string
                    type: object
                  config:
                    type: object
                    additionalProperties:
                      type: string
                    maxProperties: 100
                type: object
              snapshotclone:
                properties:
                  enable:
                    default: false
                    type: boolean
                  port:
                    maximum: 65535
                    minimum: 1
                    type: integer
                  dummyPort:
                    maximum: 65535
                    minimum: 1
                    type: integer
                  proxyPort:
                    maximum: 65535
                    minimum: 1
                    type: integer
                  s3Config:
                    properties:
                      ak:
                        maxLength: 256
                        type: string
                        description: 'Not used: keys do not belong in a resource'
                      sk:
                        maxLength: 256
                        type: string
                        description: 'Not used: keys do not belong in a resource'
                      nosAddress:
                        maxLength: 512
                        type: string
                      bucketName:
                        maxLength: 256
                        type: string
                    type: object
                  s3:
                    properties:
                      ak:
                        maxLength: 256
                        type: string
                        description: 'Not used: keys do not belong in a resource'
                      sk:
                        maxLength: 256
                        type: string
                        description: 'Not used: keys do not belong in a resource'
                      nosAddress:
                        maxLength: 512
                        type: string
                      bucketName:
                        maxLength: 256
                        type: string
                    type: object
                  config:
                    type: object
                    additionalProperties:
                      type: string
                    maxProperties: 100
                type: object
              monitor:
                properties:
                  enable:
                    default: false
                    type: boolean
                  monitorHost:
                    maxLength: 253
                    type: string
                  prometheus:
                    properties:
                      containerImage:
                        maxLength: 512
                        minLength: 1
                        pattern: ^\S+$
                        type: string
                      dataDir:
                        maxLength: 512
                        type: string
                      listenPort:
                        maximum: 65535
                        minimum: 1
                        type: integer
                      retentionTime:
                        maxLength: 32
                        type: string
                      retentionSize:
                        maxLength: 32
                        type: string
                    type: object
                  grafana:
                    properties:
                      containerImage:
                        maxLength: 512
                        minLength: 1
                        pattern: ^\S+$
                        type: string
                      dataDir:
                        maxLength: 512
                        type: string
                      listenPort:
                        maximum: 65535
                        minimum: 1
                        type: integer
                      userName:
                        maxLength: 128
                        type: string
                      passWord:
                        maxLength: 128
                        type: string
                    type: object
                  nodeExporter:
                    properties:
                      containerImage:
                        maxLength: 512
                        minLength: 1
                        pattern: ^\S+$
                        type: string
                      listenPort:
                        maximum: 65535
                        minimum: 1
                        type: integer
                    type: object
                type: object
              storage:
                properties:
                  resources:
                    type: object
                    description: Requests and limits of the container
                    x-kubernetes-preserve-unknown-fields: true
                  placement:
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
                    description: Keys of the daemon's configuration file (dots go into sections) and their values
                      as YAML
                    additionalProperties:
                      maxLength: 4096
                      type: string
                  useAllNodes:
                    default: false
                    description: Every node that nodeSelector and the taints admit
                    type: boolean
                  nodeSelector:
                    type: object
                    description: 'With useAllNodes: only nodes so labelled'
                    additionalProperties:
                      type: string
                    maxProperties: 100
                  nodes:
                    items:
                      maxLength: 253
                      pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                      type: string
                    maxItems: 1000
                    type: array
                    description: The same disks on each of these
                  useSelectedNodes:
                    default: false
                    type: boolean
                  selectedNodes:
                    items:
                      properties:
                        node:
                          maxLength: 253
                          pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                          type: string
                        zone:
                          maxLength: 63
                          pattern: ^[a-zA-Z0-9]([a-zA-Z0-9._-]*[a-zA-Z0-9])?$
                          type: string
                        devices:
                          items:
                            properties:
                              name:
                                description: 'Block device: /dev/vdc, vdc, or a stable /dev/disk/by-id/... path'
                                maxLength: 512
                                pattern: ^[^\s]+$
                                type: string
                              mountPath:
                                maxLength: 512
                                pattern: ^/[^\s:]*$
                                type: string
                                description: Accepted from older resources; the mount lives inside the pod only
                              percentage:
                                default: 90
                                description: Share of the disk prepared as chunk files
                                maximum: 100
                                minimum: 1
                                type: integer
                            required: &id001
                            - name
                            type: object
                          maxItems: 64
                          type: array
                        directories:
                          items:
                            properties:
                              path:
                                maxLength: 512
                                pattern: ^/[^\s:]*$
                                type: string
                                description: Directory on the node, created when it is missing; unless given, one
                                  in dataDir with the cluster's namespace and name in it
                              size:
                                maxLength: 32
                                pattern: ^[0-9]+(\.[0-9]+)?([KMGTPE]i?|k)?$
                                type: string
                                description: Bytes prepared as chunk files
                              percentage:
                                maximum: 100
                                minimum: 1
                                type: integer
                                description: Share of the free space instead of a size
                            type: object
                            x-kubernetes-validations:
                            - &id002
                              message: give size or percentage of a directory, not both
                              rule: '!(has(self.size) && has(self.percentage))'
                          maxItems: 64
                          type: array
                      required:
                      - node
                      type: object
                    maxItems: 1000
                    type: array
                  devices:
                    items:
                      properties:
                        name:
                          description: 'Block device: /dev/vdc, vdc, or a stable /dev/disk/by-id/... path'
                          maxLength: 512
                          pattern: ^[^\s]+$
                          type: string
                        mountPath:
                          maxLength: 512
                          pattern: ^/[^\s:]*$
                          type: string
                          description: Accepted from older resources; the mount lives inside the pod only
                        percentage:
                          default: 90
                          description: Share of the disk prepared as chunk files
                          maximum: 100
                          minimum: 1
                          type: integer
                      required: *id001
                      type: object
                    maxItems: 64
                    type: array
                  directories:
                    items:
                      properties:
                        path:
                          maxLength: 512
                          pattern: ^/[^\s:]*$
                          type: string
                          description: Directory on the node, created when it is missing; unless given, one in dataDir
                            with the cluster's namespace and name in it
                        size:
                          maxLength: 32
                          pattern: ^[0-9]+(\.[0-9]+)?([KMGTPE]i?|k)?$
                          type: string
                          description: Bytes prepared as chunk files
                        percentage:
                          maximum: 100
                          minimum: 1
                          type: integer
                          description: Share of the free space instead of a size
                      type: object
                      x-kubernetes-validations:
                      - *id002
                    maxItems: 64
                    type: array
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
                  copySets:
                    maximum: 1000
                    minimum: 1
                    type: integer
                    description: Copysets per chunkserver
                  copysets:
                    maximum: 1000
                    minimum: 1
                    type: integer
                    description: Older spelling of copySets
                  wipeDevices:
                    default: false
                    description: 'Prepare devices that hold other data: THAT DATA IS LOST. Without it they are refused'
                    type: boolean
                  pool:
                    properties:
                      name:
                        default: default
                        maxLength: 63
                        pattern: ^[a-z0-9]([a-z0-9-]*[a-z0-9])?$
                        type: string
                      replicas:
                        default: 3
                        maximum: 7
                        minimum: 1
                        type: integer
                      zones:
                        maximum: 7
                        minimum: 1
                        type: integer
                        description: Distinct zones of a copyset; replicas unless given
                      copysets:
                        maximum: 100000
                        minimum: 1
                        type: integer
                        description: In all; chosen by the MDS unless given
                      scatterWidth:
                        maximum: 100
                        minimum: 0
                        type: integer
                    type: object
                    default: &id003
                      name: default
                      replicas: 3
                type: object
                x-kubernetes-validations:
                - message: 'useSelectedNodes needs selectedNodes: list each node with its devices or directories'
                  rule: '!self.useSelectedNodes || (has(self.selectedNodes) && size(self.selectedNodes) > 0)'
                - message: choose one of useAllNodes and useSelectedNodes
                  rule: '!(self.useAllNodes && self.useSelectedNodes)'
                - message: 'storage.config: a chunkserver''s name, addresses, place and folder cannot change. Set
                    them back'
                  rule: (!(has(self.config)) || self.config.all(k, !k.matches('^(name|data|listen|advertise|mds|server|zone|physical_pool)$')
                    || (has(oldSelf.config) && k in oldSelf.config && oldSelf.config[k] == self.config[k]))) &&
                    (!(has(oldSelf.config)) || oldSelf.config.all(k, !k.matches('^(name|data|listen|advertise|mds|server|zone|physical_pool)$')
                    || (has(self.config) && k in self.config && self.config[k] == oldSelf.config[k])))
                default:
                  useAllNodes: false
                  useSelectedNodes: false
                  port: 8200
                  httpPort: 8201
                  wipeDevices: false
                  pool: *id003
              metaserver:
                properties:
                  resources:
                    type: object
                    description: Requests and limits of the container
                    x-kubernetes-preserve-unknown-fields: true
                  placement:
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
                    description: Keys of the daemon's configuration file (dots go into sections) and their values
                      as YAML
                    additionalProperties:
                      maxLength: 4096
                      type: string
                  count:
                    maximum: 100
                    minimum: 1
                    type: integer
                    description: So many, one on a node; unless given one for each replica of the pool, or for each
                      of nodes
                  nodes:
                    items:
                      maxLength: 253
                      pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                      type: string
                    maxItems: 100
                    type: array
                    description: Unless given they stand beside chunkservers, in distinct zones
                  directory:
                    maxLength: 512
                    pattern: ^/[^\s:]*$
                    type: string
                    description: "On the nodes, for the folders meta0, meta1 \u2026 of new metaservers; unless given,\
                      \ one in dataDir with the cluster's namespace and name in it (in /var/lib/curve-meta where\
                      \ dataDir is a disk)"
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
                    properties:
                      replicas:
                        maximum: 7
                        minimum: 1
                        type: integer
                        description: As in storage.pool unless given
                      zones:
                        maximum: 7
                        minimum: 1
                        type: integer
                        description: Distinct zones of a copyset
                      copysets:
                        maximum: 1000
                        minimum: 1
                        type: integer
                        description: In all; chosen by the MDS unless given
                    type: object
                    default: {}
                  externalPort:
                    maximum: 65535
                    minimum: 1
                    type: integer
                    description: 'Not used: all clients connect to port'
                  copySets:
                    maximum: 1000
                    minimum: 1
                    type: integer
                    description: 'Not used: see pool.copysets'
                  instances:
                    maximum: 64
                    minimum: 1
                    type: integer
                    description: 'Not used: see count'
                type: object
                x-kubernetes-validations:
                - message: 'metaserver.config: a metaserver''s name, addresses, place and folder cannot change.
                    Set them back'
                  rule: (!(has(self.config)) || self.config.all(k, !k.matches('^(name|data|listen|advertise|mds|server|zone|physical_pool)$')
                    || (has(oldSelf.config) && k in oldSelf.config && oldSelf.config[k] == self.config[k]))) &&
                    (!(has(oldSelf.config)) || oldSelf.config.all(k, !k.matches('^(name|data|listen|advertise|mds|server|zone|physical_pool)$')
                    || (has(self.config) && k in self.config && self.config[k] == oldSelf.config[k])))
                description: Daemons for the metadata of shared file systems; none unless given, {} suffices
              copysets:
                maximum: 1000
                minimum: 1
                type: integer
                description: Older spelling of storage.copySets
              chunkserver:
                properties:
                  port:
                    maximum: 65535
                    minimum: 1
                    type: integer
                    description: '`storage.port` is the present spelling'
                  instances:
                    maximum: 64
                    minimum: 1
                    type: integer
                    description: Chunkservers per node, in directories
                  config:
                    type: object
                    description: '`storage.config` is the present spelling'
                    additionalProperties:
                      maxLength: 4096
                      type: string
                    maxProperties: 100
                type: object
            type: object
            x-kubernetes-validations:
            - message: 'dataDir and hostDataDir are two spellings of one field: give one'
              rule: '!(has(self.dataDir) && has(self.hostDataDir)) || self.dataDir == self.hostDataDir'
            - message: 'the data directory cannot change: the daemons'' data would be left behind. Set dataDir back'
              rule: '(has(self.dataDir) ? self.dataDir : has(self.hostDataDir) ? self.hostDataDir : has(self.dataDirHostPath)
                ? self.dataDirHostPath : ''/var/lib/curve'') == (has(oldSelf.dataDir) ? oldSelf.dataDir : has(oldSelf.hostDataDir)
                ? oldSelf.hostDataDir : has(oldSelf.dataDirHostPath) ? oldSelf.dataDirHostPath : ''/var/lib/curve'')'
            - message: 'chunkserver.config: a chunkserver''s name, addresses, place and folder cannot change. Set
                them back'
              rule: (!(has(self.chunkserver) && has(self.chunkserver.config)) || self.chunkserver.config.all(k,
                !k.matches('^(name|data|listen|advertise|mds|server|zone|physical_pool)$') || (has(oldSelf.chunkserver)
                && has(oldSelf.chunkserver.config) && k in oldSelf.chunkserver.config && oldSelf.chunkserver.config[k]
                == self.chunkserver.config[k]))) && (!(has(oldSelf.chunkserver) && has(oldSelf.chunkserver.config))
                || oldSelf.chunkserver.config.all(k, !k.matches('^(name|data|listen|advertise|mds|server|zone|physical_pool)$')
                || (has(self.chunkserver) && has(self.chunkserver.config) && k in self.chunkserver.config && self.chunkserver.config[k]
                == oldSelf.chunkserver.config[k])))
          status:
            properties:
              observedGeneration:
                type: integer
              phase:
                enum:
                - Pending
                - Creating
                - Ready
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
                description: Why health is not Healthy, each with what to do
                items:
                  type: string
                type: array
              waitingFor:
                description: What the operator is waiting for
                items:
                  type: string
                type: array
              notes:
                description: What older or unusual fields of this resource mean today
                items:
                  type: string
                type: array
              ready:
                description: Daemons ready of those wanted
                type: string
              daemons:
                properties:
                  etcd:
                    properties:
                      ready:
                        type: integer
                      desired:
                        type: integer
                    type: object
                  mds:
                    properties:
                      ready:
                        type: integer
                      desired:
                        type: integer
                    type: object
                  chunkserver:
                    properties:
                      ready:
                        type: integer
                      desired:
                        type: integer
                    type: object
                  metaserver:
                    properties:
                      ready:
                        type: integer
                      desired:
                        type: integer
                    type: object
                type: object
              disks:
                items:
                  properties:
                    name:
                      description: Of the daemon
                      type: string
                    node:
                      type: string
                    path:
                      type: string
                    zone:
                      type: string
                    server:
                      description: What the MDS takes for one machine
                      type: string
                    joins:
                      description: The zone of its node, while copies are moved apart
                      type: string
                    state:
                      enum: &id004
                      - Waiting
                      - Preparing
                      - Formatting
                      - Ready
                      - Failed
                      - Removed
                      type: string
                    progress:
                      description: Percent of the chunk pool prepared
                      type: integer
                    message:
                      type: string
                    id:
                      description: 'Its number in the MDS, as last seen; 0: not known'
                      type: integer
                    replaces:
                      description: Numbers of the disks before it, until they are retired
                      items:
                        type: integer
                      type: array
                    removedAt:
                      description: Since when it is no longer in spec
                      type: string
                  required: &id005
                  - name
                  - node
                  - path
                  type: object
                type: array
              metaservers:
                items:
                  properties:
                    name:
                      description: Of the daemon
                      type: string
                    node:
                      type: string
                    path:
                      type: string
                    zone:
                      type: string
                    server:
                      description: What the MDS takes for one machine
                      type: string
                    joins:
                      description: The zone of its node, while copies are moved apart
                      type: string
                    state:
                      enum: *id004
                      type: string
                    progress:
                      description: Percent of the chunk pool prepared
                      type: integer
                    message:
                      type: string
                    id:
                      description: 'Its number in the MDS, as last seen; 0: not known'
                      type: integer
                    replaces:
                      description: Numbers of the disks before it, until they are retired
                      items:
                        type: integer
                      type: array
                    removedAt:
                      description: Since when it is no longer in spec
                      type: string
                  required: *id005
                  type: object
                type: array
              metaserversReleased:
                description: 'Those that have gone: their folders are not used'
                items:
                  type: string
                type: array
              etcdMembers:
                items:
                  properties:
                    name:
                      description: Of the daemon
                      type: string
                    node:
                      description: That has its data; empty with claims
                      type: string
                    state:
                      description: The data of one that is Removed are going to be deleted, those of one Kept are
                        not
                      enum: &id006
                      - Voter
                      - Learner
                      - Removed
                      - Kept
                      type: string
                  required: &id007
                  - name
                  - node
                  type: object
                type: array
              etcdFormerMembers:
                description: Those whose data are still there
                items:
                  properties:
                    name:
                      description: Of the daemon
                      type: string
                    node:
                      description: That has its data; empty with claims
                      type: string
                    state:
                      description: The data of one that is Removed are going to be deleted, those of one Kept are
                        not
                      enum: *id006
                      type: string
                  required: *id007
                  type: object
                type: array
              copysets:
                properties:
                  total:
                    type: integer
                  healthy:
                    type: integer
                  available:
                    type: integer
                type: object
              capacity:
                properties:
                  totalBytes:
                    format: int64
                    type: integer
                  usedBytes:
                    format: int64
                    type: integer
                  volumeBytes:
                    format: int64
                    type: integer
                  total:
                    type: string
                  used:
                    type: string
                type: object
              pools:
                items:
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
                type: array
              volumes:
                type: integer
              storeVolumes:
                description: Those of them that are the store of a CurveFilesystem
                type: integer
              filesystems:
                type: integer
              filesystemsInUse:
                description: Those of them that keep the cluster from being deleted
                type: integer
              clusterId:
                description: Known once the MDS has answered
                type: string
              poolCreated:
                description: From then on volumes may exist
                type: boolean
              metaPoolCreated:
                description: From then on file systems may exist
                type: boolean
              featureLevel:
                description: 'As the MDS said it last; 0: it has not yet'
                type: integer
              lastBackup:
                description: When etcd.backup last succeeded
                type: string
              mdsLeader:
                type: string
              version:
                type: string
              versions:
                description: More than one during an upgrade
                items:
                  type: string
                type: array
              endpoints:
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
              message: 'no operator has seen this yet. If it stays so, none serves this namespace: add it to value
                watchNamespaces of the chart curve-operator'
        x-kubernetes-validations:
        - rule: size(self.metadata.name) <= 30
          message: 'a cluster''s name has at most 30 characters: the names of its pods are made from it'
        - rule: '!(has(self.status) && has(self.status.poolCreated) && self.status.poolCreated) || (has(self.spec.storage.pool.name)
            == has(oldSelf.spec.storage.pool.name) && (!has(self.spec.storage.pool.name) || self.spec.storage.pool.name
            == oldSelf.spec.storage.pool.name) && has(self.spec.storage.pool.replicas) == has(oldSelf.spec.storage.pool.replicas)
            && (!has(self.spec.storage.pool.replicas) || self.spec.storage.pool.replicas == oldSelf.spec.storage.pool.replicas)
            && has(self.spec.storage.pool.zones) == has(oldSelf.spec.storage.pool.zones) && (!has(self.spec.storage.pool.zones)
            || self.spec.storage.pool.zones == oldSelf.spec.storage.pool.zones) && has(self.spec.storage.pool.copysets)
            == has(oldSelf.spec.storage.pool.copysets) && (!has(self.spec.storage.pool.copysets) || self.spec.storage.pool.copysets
            == oldSelf.spec.storage.pool.copysets))'
          message: name, replicas, zones and copysets of storage.pool are fixed since the pool was made. Set them
            back
        - rule: '!(has(self.status) && has(self.status.poolCreated) && self.status.poolCreated) || !has(self.spec.etcd.endpoints)
            || !has(oldSelf.spec.etcd.endpoints) || size(oldSelf.spec.etcd.endpoints) == 0 || oldSelf.spec.etcd.endpoints.exists(one,
            one in self.spec.etcd.endpoints)'
          message: etcd.endpoints must keep one of the present addresses, or it may be another etcd, without the
            metadata. Add the new addresses first, and remove the old ones after that
        - rule: '!(has(self.status) && has(self.status.metaPoolCreated) && self.status.metaPoolCreated && has(oldSelf.spec.metaserver))
            || has(self.spec.metaserver)'
          message: 'metaserver cannot be taken away since their pool was made: file systems may live there. Keep
            at least `metaserver: {}` in spec'
        - rule: '!(has(self.status) && has(self.status.metaPoolCreated) && self.status.metaPoolCreated && has(oldSelf.spec.metaserver))
            || !has(self.spec.metaserver) || (has(self.spec.metaserver.pool.replicas) == has(oldSelf.spec.metaserver.pool.replicas)
            && (!has(self.spec.metaserver.pool.replicas) || self.spec.metaserver.pool.replicas == oldSelf.spec.metaserver.pool.replicas)
            && has(self.spec.metaserver.pool.zones) == has(oldSelf.spec.metaserver.pool.zones) && (!has(self.spec.metaserver.pool.zones)
            || self.spec.metaserver.pool.zones == oldSelf.spec.metaserver.pool.zones) && has(self.spec.metaserver.pool.copysets)
            == has(oldSelf.spec.metaserver.pool.copysets) && (!has(self.spec.metaserver.pool.copysets) || self.spec.metaserver.pool.copysets
            == oldSelf.spec.metaserver.pool.copysets))'
          message: metaserver.pool is fixed since the pool was made. Set it back
