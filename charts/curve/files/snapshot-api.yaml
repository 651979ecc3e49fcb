# The kinds of the Kubernetes snapshot API, from which templates/snapshot-api.yaml builds CustomResourceDefinitions.
# Names, types and stored versions must be those of the Kubernetes project, so that its definitions can replace these.
shared:
- &text {type: string}
- &texts {type: array, items: *text}
- &textMap {type: object, additionalProperties: *text}
- &flag {type: boolean}
- &number {type: integer, format: int64}
- &time {type: string, format: date-time}
- &fixed [{rule: self == oldSelf, message: this field cannot be changed}]
- &fixedText {type: string, x-kubernetes-validations: *fixed}
- &className {type: string, minLength: 1, description: Defaults to the default class of the CSI driver}
- &choice {type: object, minProperties: 1, maxProperties: 1, description: Set exactly one field, x-kubernetes-validations: *fixed}
- &policy {type: string, enum: [Delete, Retain], description: Whether the data is deleted with the Kubernetes object}
- &error {type: object, description: The most recent failure, properties: {message: *text, time: *time}}
- &reference
  type: object
  description: The namespaced object to which this content is bound
  required: [name, namespace]
  x-kubernetes-map-type: atomic
  properties: {apiVersion: *text, kind: *text, namespace: *text, name: *text, uid: *text, resourceVersion: *text, fieldPath: *text}
- &ready {name: ReadyToUse, type: boolean, jsonPath: .status.readyToUse}
- &class
  scope: Cluster
  description: The CSI driver and the parameters with which snapshots are taken
  required: [deletionPolicy, driver]
  properties: {driver: *text, deletionPolicy: *policy, parameters: *textMap}
  columns:
  - {name: Driver, type: string, jsonPath: .driver}
  - {name: DeletionPolicy, type: string, jsonPath: .deletionPolicy}
- &driverColumn {name: Driver, type: string, jsonPath: .spec.driver}
- &policyColumn {name: DeletionPolicy, type: string, jsonPath: .spec.deletionPolicy}

# Kubernetes requires a link to the review of every API in k8s.io. The first version is the stored one.
single:
  group: snapshot.storage.k8s.io
  review: https://github.com/kubernetes-csi/external-snapshotter/pull/814
  versions: [v1]
  kinds:
  - <<: *class
    names: {kind: VolumeSnapshotClass, plural: volumesnapshotclasses, shortNames: [vsclass, vsclasses]}
  - names: {kind: VolumeSnapshot, plural: volumesnapshots, shortNames: [vs]}
    scope: Namespaced
    description: The content of a PersistentVolumeClaim at one point in time
    required: [spec]
    columns:
    - *ready
    - {name: SourcePVC, type: string, jsonPath: .spec.source.persistentVolumeClaimName}
    - {name: RestoreSize, type: string, jsonPath: .status.restoreSize}
    - {name: SnapshotClass, type: string, jsonPath: .spec.volumeSnapshotClassName}
    properties:
      spec:
        type: object
        required: [source]
        properties:
          volumeSnapshotClassName: *className
          source:
            <<: *choice
            properties: {persistentVolumeClaimName: *text, volumeSnapshotContentName: *text}
      status:
        type: object
        properties:
          readyToUse: *flag
          creationTime: *time
          restoreSize:
            x-kubernetes-int-or-string: true
            pattern: '^[0-9]+(\.[0-9]+)?([KMGTPE]i|[kMGTPE]|[eE][0-9]+)?$'
          boundVolumeSnapshotContentName: *text
          volumeGroupSnapshotName: *text
          error: *error
  - names: {kind: VolumeSnapshotContent, plural: volumesnapshotcontents, shortNames: [vsc, vscs]}
    scope: Cluster
    description: The link between a VolumeSnapshot and a snapshot in a storage system
    required: [spec]
    columns:
    - *ready
    - *driverColumn
    - *policyColumn
    - {name: VolumeSnapshot, type: string, jsonPath: .spec.volumeSnapshotRef.name}
    - {name: VolumeSnapshotNamespace, type: string, jsonPath: .spec.volumeSnapshotRef.namespace}
    properties:
      spec:
        type: object
        required: [deletionPolicy, driver, source, volumeSnapshotRef]
        x-kubernetes-validations:
        - {rule: has(self.sourceVolumeMode) || !has(oldSelf.sourceVolumeMode), message: sourceVolumeMode cannot be removed}
        properties:
          driver: *text
          deletionPolicy: *policy
          sourceVolumeMode: *fixedText
          volumeSnapshotClassName: *text
          volumeSnapshotRef: *reference
          source:
            <<: *choice
            properties: {volumeHandle: *text, snapshotHandle: *text}
      status:
        type: object
        properties:
          readyToUse: *flag
          creationTime: *number
          restoreSize: *number
          snapshotHandle: *text
          volumeGroupSnapshotHandle: *text
          error: *error

groups:
  group: groupsnapshot.storage.k8s.io
  review: https://github.com/kubernetes-csi/external-snapshotter/pull/1337
  versions: [v1beta2, v1]
  kinds:
  - <<: *class
    names: {kind: VolumeGroupSnapshotClass, plural: volumegroupsnapshotclasses, shortNames: [vgsclass, vgsclasses]}
  - names: {kind: VolumeGroupSnapshot, plural: volumegroupsnapshots, shortNames: [vgs]}
    scope: Namespaced
    description: The content of several PersistentVolumeClaims at the same point in time
    required: [spec]
    columns: [*ready]
    properties:
      spec:
        type: object
        required: [source]
        properties:
          volumeGroupSnapshotClassName: *className
          source:
            <<: *choice
            properties:
              volumeGroupSnapshotContentName: *text
              selector:
                type: object
                x-kubernetes-map-type: atomic
                properties:
                  matchLabels: *textMap
                  matchExpressions:
                    type: array
                    items: {type: object, required: [key, operator], properties: {key: *text, operator: *text, values: *texts}}
      status:
        type: object
        properties:
          readyToUse: *flag
          creationTime: *time
          boundVolumeGroupSnapshotContentName: *fixedText
          error: *error
  - names: {kind: VolumeGroupSnapshotContent, plural: volumegroupsnapshotcontents, shortNames: [vgsc, vgscs]}
    scope: Cluster
    description: The link between a VolumeGroupSnapshot and a group of snapshots in a storage system
    required: [spec]
    columns: [*ready, *driverColumn, *policyColumn]
    properties:
      spec:
        type: object
        required: [deletionPolicy, driver, source, volumeGroupSnapshotRef]
        properties:
          driver: *fixedText
          deletionPolicy: *policy
          volumeGroupSnapshotClassName: *fixedText
          volumeGroupSnapshotRef: *reference
          source:
            <<: *choice
            properties:
              volumeHandles: *texts
              groupSnapshotHandles:
                type: object
                required: [volumeGroupSnapshotHandle, volumeSnapshotHandles]
                properties: {volumeGroupSnapshotHandle: *text, volumeSnapshotHandles: *texts}
      status:
        type: object
        properties:
          readyToUse: *flag
          creationTime: *time
          volumeGroupSnapshotHandle: *fixedText
          error: *error
          volumeSnapshotInfoList:
            type: array
            items:
              type: object
              properties: {volumeHandle: *text, snapshotHandle: *text, readyToUse: *flag, creationTime: *number, restoreSize: *number}
