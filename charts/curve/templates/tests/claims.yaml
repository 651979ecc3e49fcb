{{- if and .Values.cluster.enabled .Values.csi.enabled }}
{{- with include "curve.cluster.storageClassNames" . | splitList " " | compact }}
# `helm test` runs this pod. Its PVCs are ephemeral, so they are deleted with it.
apiVersion: v1
kind: Pod
metadata:
  {{- include "curve.hookMetadata" (dict "root" $ "name" "curve-test" "event" "test" "weight" "0") | nindent 2 }}
  namespace: {{ $.Release.Namespace }}
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  enableServiceLinks: false
  terminationGracePeriodSeconds: 1
  imagePullSecrets: {{ toJson $.Values.imagePullSecrets }}
  nodeSelector: {{ include "curve.nodeSelector" (list $ $.Values.csi.node.nodeSelector) }}
  tolerations: {{ toJson $.Values.csi.controller.tolerations }}
  containers:
  - name: test
    image: {{ include "curve.image" $ }}
    imagePullPolicy: {{ $.Values.image.pullPolicy }}
    command:
    - sh
    - -ec
    - |
      head -c 4M /dev/urandom > expected
      for class in "$@"; do
        dd if=expected of="$class/data" bs=1M conv=fsync status=none
        # Drop the file from the page cache, so that the read reaches the storage.
        dd if="$class/data" iflag=nocache count=0 status=none
        cmp expected "$class/data"
        rm "$class/data"
        echo "$class: wrote 4 MiB and read it back"
      done
    - test
    args: {{ toJson . }}
    workingDir: /claims
    resources:
      requests: {cpu: 10m, memory: 32Mi}
    securityContext:
      runAsUser: 0
      runAsGroup: 0
      allowPrivilegeEscalation: false
      seccompProfile: {type: RuntimeDefault}
    volumeMounts:
    {{- range $index, $class := . }}
    - {name: claim-{{ $index }}, mountPath: /claims/{{ $class }}}
    {{- end }}
  volumes:
  {{- range $index, $class := . }}
  - name: claim-{{ $index }}
    ephemeral:
      volumeClaimTemplate:
        spec:
          accessModes: [ReadWriteOnce]
          storageClassName: {{ $class }}
          resources:
            requests: {storage: 1Gi}
  {{- end }}
{{- end }}
{{- end }}
