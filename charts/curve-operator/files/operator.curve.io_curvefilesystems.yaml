# Generated from the models of curve_operator: change those, then run `make crds`.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: curvefilesystems.operator.curve.io
  annotations:
    helm.sh/resource-policy: keep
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
        description: A shared file system of a Curve cluster, and the store of its data
        properties:
          apiVersion:
            type: string
          kind:
            type: string
          metadata:
            type: object
          spec:
            properties:
              clusterName:
                default: curve
                description: CurveCluster or Curvefs in this namespace
                maxLength: 30
                pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                type: string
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
                  secretRef:
                    properties:
                      name:
                        description: Secret in this namespace with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and
                          optionally AWS_SESSION_TOKEN
                        maxLength: 253
                        minLength: 1
                        pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                        type: string
                    required:
                    - name
                    type: object
                    description: Without it, the workload identity or the node's role is used
                required:
                - bucket
                type: object
                x-kubernetes-validations:
                - message: 's3.bucket and s3.path cannot change: the data lie there. Set them back'
                  rule: has(self.bucket) == has(oldSelf.bucket) && (!has(self.bucket) || self.bucket == oldSelf.bucket)
                    && has(self.path) == has(oldSelf.path) && (!has(self.path) || self.path == oldSelf.path)
                description: Keep the data in this bucket
              objectServer:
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
                  storageClassName:
                    maxLength: 253
                    minLength: 1
                    type: string
                    description: One pod on a claim of this class, in place of two on a volume of the cluster
                  size:
                    default: 10Gi
                    description: 'Of its volume or claim: all that the file system can hold. It can only grow'
                    maxLength: 16
                    pattern: ^[1-9][0-9]{0,5}(\.[0-9]+)?[MGT]i?$
                    type: string
                type: object
                x-kubernetes-validations:
                - message: 'objectServer.config: its addresses and where its data lie are the operator''s to set.
                    Leave them out'
                  rule: '!has(self.config) || self.config.all(k, !k.matches(''^(data|volume([.].*)?|advertise|listen|http)$''))'
                default:
                  size: 10Gi
                description: 'Without s3: the pods that keep the data, and where'
              quota:
                properties:
                  size:
                    maxLength: 16
                    pattern: ^[1-9][0-9]{0,5}(\.[0-9]+)?[MGT]i?$
                    type: string
                    description: Of all data; no limit unless given
                  files:
                    maximum: 1000000000000000
                    minimum: 1
                    type: integer
                    description: Files and directories; no limit unless given
                    format: int64
                type: object
                description: Of the whole file system; claims have their own besides
            type: object
            x-kubernetes-validations:
            - message: 'clusterName cannot change: the file system lies in that cluster. Set it back'
              rule: has(self.clusterName) == has(oldSelf.clusterName) && (!has(self.clusterName) || self.clusterName
                == oldSelf.clusterName)
            - message: 'a file system cannot move between S3 and its own store: the data would be left behind. Set
                s3 back'
              rule: has(self.s3) == has(oldSelf.s3)
            - message: 'objectServer.storageClassName cannot change, come or go: the data would be left behind.
                Set it back to what kubectl get shows (curve-block was once the default); a file system without
                data can be deleted and made again'
              rule: has(self.s3) || has(self.objectServer.storageClassName) == has(oldSelf.objectServer.storageClassName)
                && (!has(self.objectServer.storageClassName) || self.objectServer.storageClassName == oldSelf.objectServer.storageClassName)
          status:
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
                description: At the MDS, from its creation on
                format: int64
                type: integer
              clusterId:
                description: Of the cluster that it was made in
                type: string
              store:
                type: string
              volumeId:
                description: Of the volume with its data, if any
                format: int64
                type: integer
              usedBytes:
                format: int64
                type: integer
              used:
                type: string
              files:
                description: And directories, without its root
                format: int64
                type: integer
              mounts:
                type: integer
              inUse:
                description: 'What its deletion would lose; empty: nothing'
                type: string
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
          message: 'a file system''s name has at most 30 characters: the names of its pods are made from it'
        - rule: self.metadata.name.matches('^[a-z][a-z0-9-]*$')
          message: 'a file system''s name begins with a letter and has no dots: it becomes the name of a Service'
