apiVersion: batch/v1
kind: CronJob
metadata:
  name: shop-invalidate-prices
spec:
  schedule: "0 * * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # The job fails, and is retried, if its invalidation is not confirmed.
      backoffLimit: 4
      activeDeadlineSeconds: 600
      template:
        metadata:
          # The NetworkPolicy admits this pod, but no Service selects it.
          labels: {app: shop, component: job}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            fsGroup: 10001
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: job
              image: meshcache-shop:1
              command: [python, job.py]
              envFrom:
                - configMapRef: {name: shop-cache}
              env:
                - {name: MESHCACHE_OBSERVER, value: "true"}  # Takes no partitions.
                - name: MESHCACHE_ADVERTISE
                  valueFrom:
                    fieldRef: {fieldPath: status.podIP}
              resources:
                requests: {cpu: 100m, memory: 256Mi}
                limits: {memory: 256Mi}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: secret, mountPath: /etc/meshcache, readOnly: true}
          volumes:
            - name: secret
              secret: {secretName: shop-cache}
