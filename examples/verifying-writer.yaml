# A writer for testing failures. On an empty volume, it appends numbered records and logs each one once it is synced.
# Every later start leaves them unchanged, and logs how many are intact. See docs/tutorials/trial.md.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: writer
spec:
  serviceName: writer
  selector:
    matchLabels: {app: writer}
  template:
    metadata:
      labels: {app: writer}
    spec:
      terminationGracePeriodSeconds: 1
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
      - name: writer
        image: busybox:1.36
        workingDir: /data
        command:
        - sh
        - -ec
        - |
          count=0
          if [ -e records ]; then
            while read -r record && [ "$record" = $((count + 1)) ]; do count=$record; done < records
            # This shows that the volume accepts writes again.
            date >> starts
            sync starts
            echo "$(date +%T) found $count intact records"
            touch /tmp/ready
            exec sleep 86400
          fi
          touch records /tmp/ready
          sync .
          while sleep 0.05; do
            count=$((count + 1))
            echo $count >> records
            sync records
            echo "$(date +%T) synced record $count"
          done
        readinessProbe:
          exec: {command: [test, -e, /tmp/ready]}
          periodSeconds: 2
          timeoutSeconds: 10
        securityContext:
          allowPrivilegeEscalation: false
          capabilities: {drop: [ALL]}
        volumeMounts:
        - {name: data, mountPath: /data}
  volumeClaimTemplates:
  - metadata:
      name: data
    spec:
      accessModes: [ReadWriteOnce]
      storageClassName: curve-block
      resources:
        requests:
          storage: 1Gi
