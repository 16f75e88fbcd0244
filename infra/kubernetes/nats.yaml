# The broker, with a single replica. Training continues while its pod is rescheduled, but membership changes wait.
apiVersion: v1
kind: Service
metadata:
  name: nats
spec:
  selector: { app: nats }
  ports:
    - { name: client, port: 4222 }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: nats
spec:
  serviceName: nats
  replicas: 1
  selector:
    matchLabels: { app: nats }
  template:
    metadata:
      labels: { app: nats }
    spec:
      enableServiceLinks: false
      containers:
        - name: nats
          image: nats:2.15.1-alpine
          args: ["-c", "/etc/nats/server.conf"]
          env:
            - name: REKNIT_NATS_STORE
              value: /data
            - name: REKNIT_NATS_PASSWORD
              valueFrom: { secretKeyRef: { name: reknit-nats, key: password } }
            - name: REKNIT_NATS_SYSTEM_PASSWORD
              valueFrom: { secretKeyRef: { name: reknit-nats, key: system-password } }
          ports:
            - { name: client, containerPort: 4222 }
            - { name: http, containerPort: 8222 }
          readinessProbe:
            httpGet: { path: /healthz, port: http }
            periodSeconds: 2
          livenessProbe:
            httpGet: { path: "/healthz?js-server-only=true", port: http }
            periodSeconds: 10
            failureThreshold: 6
          resources:
            requests: { cpu: 250m, memory: 256Mi }
          volumeMounts:
            - { name: config, mountPath: /etc/nats }
            - { name: data, mountPath: /data }
      volumes:
        - name: config
          configMap: { name: reknit-nats }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 10Gi }
