apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop
spec:
  replicas: 3
  selector:
    matchLabels: {app: shop, component: web}
  template:
    metadata:
      labels: {app: shop, component: web}
    spec:
      # Covers the preStop hook, running requests and the handover of the cache.
      terminationGracePeriodSeconds: 60
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      # Each zone or node keeps the backups of the others, so they need equal memory.
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: shop, component: web}
          matchLabelKeys: [pod-template-hash]
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: shop, component: web}
          matchLabelKeys: [pod-template-hash]
      containers:
        - name: shop
          image: meshcache-shop:1
          command:
            - gunicorn
            - --graceful-timeout=50  # For running requests and the handover.
            - --workers=2
            - --bind=0.0.0.0:8000
            - app
          envFrom:
            - configMapRef: {name: shop-cache}
          env:
            - name: MESHCACHE_ADVERTISE
              valueFrom:
                fieldRef: {fieldPath: status.podIP}
            # Kubernetes 1.35 and later copy this label from the node. Without it the
            # value is empty, and backups are kept on another node.
            - name: MESHCACHE_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
          ports:
            - {name: http, containerPort: 8000}
            - {name: mesh-control, containerPort: 7946}
            - {name: mesh-data, containerPort: 7947}
          startupProbe:
            httpGet: {path: /live, port: http}
            periodSeconds: 2
            failureThreshold: 60
          # While another pod fails, all workers can be waiting for it. Three timeouts in
          # a row outlast that; see "A failing host" in docs/performance.md.
          readinessProbe:
            httpGet: {path: /ready, port: http}
            periodSeconds: 2
            timeoutSeconds: 3
            failureThreshold: 3
          # Liveness must not depend on the cache or on other pods.
          livenessProbe:
            httpGet: {path: /live, port: http}
            timeoutSeconds: 5
          lifecycle:
            preStop:
              exec: {command: [sleep, "5"]}  # Until no new requests arrive.
          # The store in /dev/shm counts towards the memory limit.
          resources:
            requests: {cpu: 250m, memory: 512Mi}
            limits: {memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: shm, mountPath: /dev/shm}
            - {name: tmp, mountPath: /tmp}
            - {name: secret, mountPath: /etc/meshcache, readOnly: true}
      volumes:
        - name: shm
          emptyDir: {medium: Memory, sizeLimit: 192Mi}  # Above MESHCACHE_MAX_BYTES.
        - name: tmp
          emptyDir: {}
        - name: secret
          secret: {secretName: shop-cache}
