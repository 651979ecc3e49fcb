{{- if .Values.csi.enabled }}
{{- $snapshots := include "curve.csi.snapshots" . | fromYaml }}
{{- if and $snapshots.single .Values.csi.snapshots.classes.enabled }}
{{- $drivers := include "curve.csi.drivers" . | fromYaml }}
{{- $local := dict "suffix" "snapshot" "type" "local" "annotation" "snapshot.storage.kubernetes.io/is-default-class" }}
{{- $backup := dict "suffix" "backup" "type" "backup" "annotation" "operator.curve.io/delete-expired" }}
{{- range $kind, $driver := $drivers }}
{{- range list $local $backup }}
{{- $suffixes := dict "block" .suffix "fs" (print "fs-" .suffix) }}
{{- $other := eq $kind "fs" | ternary "block" "fs" }}
{{- $class := dict "root" $ "group" "snapshot.storage.k8s.io" "kind" "VolumeSnapshotClass" "driver" $driver "suffix" (get $suffixes $kind) }}
{{- if hasKey $drivers $other }}{{ $_ := set $class "companion" (get $suffixes $other) }}{{ end }}
{{- include "curve.csi.snapshotClass" (merge $class .) }}
{{- end }}
{{- end }}
{{- if and $snapshots.groups $drivers.block }}
{{- $group := dict "root" . "group" "groupsnapshot.storage.k8s.io" "kind" "VolumeGroupSnapshotClass" "driver" $drivers.block }}
{{- include "curve.csi.snapshotClass" (merge (dict "suffix" "group" "type" "local" "annotation" "groupsnapshot.storage.kubernetes.io/is-default-class") $group) }}
{{- end }}
{{- end }}
{{- end }}
