{{- $snapshots := include "curve-csi.snapshots" . | fromYaml }}
{{- if and $snapshots.single .Values.snapshots.classes.enabled }}
{{- $single := dict "root" . "group" "snapshot.storage.k8s.io" "kind" "VolumeSnapshotClass" }}
{{- include "curve-csi.snapshotClass" (merge (dict "suffix" "snapshot" "type" "local" "annotation" "snapshot.storage.kubernetes.io/is-default-class") $single) }}
{{- include "curve-csi.snapshotClass" (merge (dict "suffix" "backup" "type" "backup" "annotation" "operator.curve.io/delete-expired") $single) }}
{{- if $snapshots.groups }}
{{- $group := dict "root" . "group" "groupsnapshot.storage.k8s.io" "kind" "VolumeGroupSnapshotClass" }}
{{- include "curve-csi.snapshotClass" (merge (dict "suffix" "group" "type" "local" "annotation" "groupsnapshot.storage.kubernetes.io/is-default-class") $group) }}
{{- end }}
{{- end }}
