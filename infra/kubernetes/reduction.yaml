# Optional reduction servers for the job in workers.yaml (see docs/how-to/slow-networks.md). To use them, list this
# file in kustomization.yaml. The servers keep running after the job has completed, so delete the Deployment then.
#
# There is no Service, because each server publishes its pod's address and port in the job's event log.
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: reknit-reduction
value: -1
preemptionPolicy: Never
description: Reduction servers are optional, so a worker that finds no other machine preempts one.
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: digits-reduction
spec:
  # One server per node of the job, assuming that all machines have the same bandwidth. You can scale this at any time.
  replicas: 4
  selector:
    matchLabels: { app: digits-reduction }
  template:
    metadata:
      labels: { app: digits-reduction }
    spec:
      priorityClassName: reknit-reduction
      # SIGTERM drains a server, which takes at most REKNIT_GRACE seconds (30 by default).
      terminationGracePeriodSeconds: 45
      securityContext: { runAsNonRoot: true, runAsUser: 10001, fsGroup: 10001, fsGroupChangePolicy: OnRootMismatch }
      # A server adds bandwidth only on a machine of its own, and reknit cannot detect that two pods share a machine.
      # This rule also keeps workers off the servers' machines, so add a nodeSelector that selects machines without GPUs.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchExpressions:
                  - { key: app, operator: In, values: [digits, digits-reduction] }
      enableServiceLinks: false
      containers:
        - name: server
          image: reknit:0.8
          command: ["reknit"]
          args:
            - service
            - reduction
            - --job=digits
            - --name=$(POD_NAME)
            - --host=$(POD_IP)
            - --secret-file=/etc/reknit/secret
          env:
            - name: NATS_PASSWORD
              valueFrom: { secretKeyRef: { name: reknit-nats, key: password } }
            - name: REKNIT_NATS
              value: nats://reknit:$(NATS_PASSWORD)@nats:4222
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: POD_IP
              valueFrom: { fieldRef: { fieldPath: status.podIP } }
            - name: REKNIT_LOG_FORMAT
              value: json
          resources:
            requests: { cpu: "1", memory: 256Mi }
          volumeMounts:
            - { name: secret, mountPath: /etc/reknit, readOnly: true }
            - { name: home, mountPath: /var/lib/reknit }
      volumes:
        - name: secret
          secret: { secretName: digits-secret }
        - name: home
          emptyDir: {}
