# An indexed Job in which only the word `torchrun` was replaced (see docs/how-to/kubernetes.md). It needs neither the NATS
# broker nor the services of the other files, because one of the pods runs them. Apply this file separately.
apiVersion: v1
kind: Service
metadata:
  name: standalone
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: standalone }
---
apiVersion: batch/v1
kind: Job
metadata:
  name: standalone
spec:
  completionMode: Indexed
  completions: 2
  parallelism: 2
  backoffLimit: 30
  # The old pod 0 must have stopped before another one takes its address.
  podReplacementPolicy: Failed
  template:
    metadata:
      labels: { app: standalone }
    spec:
      restartPolicy: Never
      subdomain: standalone
      terminationGracePeriodSeconds: 75
      securityContext: { runAsNonRoot: true, runAsUser: 10001, fsGroup: 10001, fsGroupChangePolicy: OnRootMismatch }
      enableServiceLinks: false
      containers:
        - name: trainer
          image: reknit:0.8
          command: [reknit, run]
          args: [/app/examples/level2_state.py]
          env:
            - { name: PET_NNODES, value: "2" }
            - { name: PET_MASTER_ADDR, value: standalone-0.standalone }
            - { name: PET_MASTER_PORT, value: "29500" }
            - name: PET_NODE_RANK
              valueFrom: { fieldRef: { fieldPath: "metadata.labels['batch.kubernetes.io/job-completion-index']" } }
            # torchrun does not need the following variables.
            - name: REKNIT_SECRET
              valueFrom: { secretKeyRef: { name: digits-secret, key: secret } }
            - { name: REKNIT_JOB, value: standalone }
            - { name: REKNIT_CHECKPOINT_DIR, value: /checkpoints }
            # The report of a bad node must name the machine to cordon, and not the pod.
            - name: NODE_NAME
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
            - { name: REKNIT_LABELS, value: "hostname=$(NODE_NAME)" }
          volumeMounts:
            - { name: checkpoints, mountPath: /checkpoints }
            - { name: home, mountPath: /var/lib/reknit }
      volumes:
        - { name: checkpoints, persistentVolumeClaim: { claimName: checkpoints } }
        - { name: home, emptyDir: {} }
