# The four control plane services. All their state is in the event log, so a pod can be killed, moved or replicated at
# any time. The membership service has two replicas, so that failure handling never waits for a pod to be scheduled.
# Replicas do not conflict, because the event log accepts only one membership change per generation.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: membership
spec:
  replicas: 2
  selector:
    matchLabels: { app: membership }
  template:
    metadata:
      labels: { app: membership }
    spec:
      enableServiceLinks: false
      containers:
        - name: membership
          image: reknit:0.8
          command: ["python", "-P", "-m", "reknit.services.membership"]
          env:
            - name: NATS_PASSWORD
              valueFrom: { secretKeyRef: { name: reknit-nats, key: password } }
            - name: NATS_SYSTEM_PASSWORD
              valueFrom: { secretKeyRef: { name: reknit-nats, key: system-password } }
            - name: REKNIT_ENDPOINT
              value: >-
                {"url": "nats://nats:4222", "user": "reknit", "password": "$(NATS_PASSWORD)",
                "system_user": "system", "system_password": "$(NATS_SYSTEM_PASSWORD)"}
            - name: REKNIT_LOG_FORMAT
              value: json
            # - name: OTEL_EXPORTER_OTLP_ENDPOINT
            #   value: http://jaeger:4318
          resources:
            requests: { cpu: 50m, memory: 128Mi }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shards
spec:
  replicas: 1
  selector:
    matchLabels: { app: shards }
  template:
    metadata:
      labels: { app: shards }
    spec:
      enableServiceLinks: false
      containers:
        - name: shards
          image: reknit:0.8
          command: ["python", "-P", "-m", "reknit.services.shards"]
          env:
            - name: NATS_PASSWORD
              valueFrom: { secretKeyRef: { name: reknit-nats, key: password } }
            - name: NATS_SYSTEM_PASSWORD
              valueFrom: { secretKeyRef: { name: reknit-nats, key: system-password } }
            - name: REKNIT_ENDPOINT
              value: >-
                {"url": "nats://nats:4222", "user": "reknit", "password": "$(NATS_PASSWORD)",
                "system_user": "system", "system_password": "$(NATS_SYSTEM_PASSWORD)"}
            - name: REKNIT_LOG_FORMAT
              value: json
            # - name: OTEL_EXPORTER_OTLP_ENDPOINT
            #   value: http://jaeger:4318
          resources:
            requests: { cpu: 50m, memory: 128Mi }
---
# The workers write checkpoints to this volume. The checkpoint service deletes old checkpoints.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: checkpoints
spec:
  # ReadWriteOnce is sufficient on a single-node cluster.
  accessModes: [ReadWriteMany]
  resources:
    requests: { storage: 100Gi }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: checkpoint
spec:
  replicas: 1
  selector:
    matchLabels: { app: checkpoint }
  template:
    metadata:
      labels: { app: checkpoint }
    spec:
      # Use the same group as the workers. Otherwise the volume is owned by root.
      securityContext: { runAsNonRoot: true, runAsUser: 10001, fsGroup: 10001, fsGroupChangePolicy: OnRootMismatch }
      enableServiceLinks: false
      containers:
        - name: checkpoint
          image: reknit:0.8
          command: ["python", "-P", "-m", "reknit.services.checkpoint"]
          env:
            - name: NATS_PASSWORD
              valueFrom: { secretKeyRef: { name: reknit-nats, key: password } }
            - name: NATS_SYSTEM_PASSWORD
              valueFrom: { secretKeyRef: { name: reknit-nats, key: system-password } }
            - name: REKNIT_ENDPOINT
              value: >-
                {"url": "nats://nats:4222", "user": "reknit", "password": "$(NATS_PASSWORD)",
                "system_user": "system", "system_password": "$(NATS_SYSTEM_PASSWORD)"}
            - name: REKNIT_LOG_FORMAT
              value: json
            # - name: OTEL_EXPORTER_OTLP_ENDPOINT
            #   value: http://jaeger:4318
          resources:
            requests: { cpu: 50m, memory: 128Mi }
          volumeMounts:
            - { name: checkpoints, mountPath: /checkpoints }
      volumes:
        - name: checkpoints
          persistentVolumeClaim: { claimName: checkpoints }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: monitor
spec:
  replicas: 1
  selector:
    matchLabels: { app: monitor }
  template:
    metadata:
      labels: { app: monitor }
    spec:
      enableServiceLinks: false
      containers:
        - name: monitor
          image: reknit:0.8
          command: ["python", "-P", "-m", "reknit.services.monitor"]
          env:
            - name: NATS_PASSWORD
              valueFrom: { secretKeyRef: { name: reknit-nats, key: password } }
            - name: NATS_SYSTEM_PASSWORD
              valueFrom: { secretKeyRef: { name: reknit-nats, key: system-password } }
            - name: REKNIT_ENDPOINT
              value: >-
                {"url": "nats://nats:4222", "user": "reknit", "password": "$(NATS_PASSWORD)",
                "system_user": "system", "system_password": "$(NATS_SYSTEM_PASSWORD)"}
            - name: REKNIT_LOG_FORMAT
              value: json
            # - name: OTEL_EXPORTER_OTLP_ENDPOINT
            #   value: http://jaeger:4318
            - name: REKNIT_MONITOR_HOST
              value: 0.0.0.0
            - name: REKNIT_MONITOR_PORT
              value: "8080"
          ports:
            - { name: http, containerPort: 8080 }
          readinessProbe:
            httpGet: { path: /readyz, port: http }
          livenessProbe:
            httpGet: { path: /livez, port: http }
          resources:
            requests: { cpu: 50m, memory: 128Mi }
---
apiVersion: v1
kind: Service
metadata:
  name: monitor
  annotations:
    prometheus.io/scrape: "true"
    prometheus.io/port: "8080"
spec:
  selector: { app: monitor }
  ports:
    - { name: http, port: 8080 }
