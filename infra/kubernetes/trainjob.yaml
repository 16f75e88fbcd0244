# A runtime for Kubeflow Trainer 2 and a TrainJob that uses it (see docs/how-to/kubernetes.md). Apply this file separately.
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainingRuntime
metadata:
  name: reknit
  labels: { trainer.kubeflow.org/framework: torch }
spec:
  # Sets PET_NNODES, PET_NPROC_PER_NODE and PET_NODE_RANK. REKNIT_NATS takes precedence over PET_MASTER_ADDR.
  mlPolicy: { numNodes: 1, torch: {} }
  template:
    spec:
      replicatedJobs:
        - name: node
          template:
            metadata:
              labels: { trainer.kubeflow.org/trainjob-ancestor-step: trainer }
            # See workers.yaml for the reasons for these settings.
            spec:
              backoffLimit: 30
              podReplacementPolicy: Failed
              podFailurePolicy:
                rules:
                  - { action: Ignore, onPodConditions: [{ type: DisruptionTarget, status: "True" }] }
              template:
                metadata:
                  labels: { app: reknit-trainjob }
                spec:
                  restartPolicy: Never
                  terminationGracePeriodSeconds: 75
                  securityContext: { runAsNonRoot: true, runAsUser: 10001, fsGroup: 10001, fsGroupChangePolicy: OnRootMismatch }
                  enableServiceLinks: false
                  containers:
                    - name: node
                      image: reknit:0.8
                      # The job has PET_NNODES nodes. For an elastic job, add --nnodes=MIN:MAX to the TrainJob's args.
                      command: [reknit, run, "--node=node-$(PET_NODE_RANK)"]
                      env:
                        - name: REKNIT_JOB
                          valueFrom: { fieldRef: { fieldPath: "metadata.labels['jobset.sigs.k8s.io/jobset-name']" } }
                        - name: REKNIT_RUN_ID
                          valueFrom: { fieldRef: { fieldPath: "metadata.labels['batch.kubernetes.io/controller-uid']" } }
                        - name: REKNIT_HOST
                          valueFrom: { fieldRef: { fieldPath: status.podIP } }
                        - name: NATS_PASSWORD
                          valueFrom: { secretKeyRef: { name: reknit-nats, key: password } }
                        - { name: REKNIT_NATS, value: "nats://reknit:$(NATS_PASSWORD)@nats:4222" }
                        - { name: REKNIT_SECRET_FILE, value: /etc/reknit/secret }
                        - { name: REKNIT_CHECKPOINT_DIR, value: /checkpoints }
                        - { name: REKNIT_HEALTH_PORT, value: "8081" }
                        - name: NODE_NAME
                          valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
                        - { name: REKNIT_LABELS, value: "hostname=$(NODE_NAME)" }
                      startupProbe: { httpGet: { path: /livez, port: 8081 }, periodSeconds: 2, failureThreshold: 300 }
                      livenessProbe: { httpGet: { path: /livez, port: 8081 }, timeoutSeconds: 5, failureThreshold: 12 }
                      readinessProbe: { httpGet: { path: /readyz, port: 8081 }, periodSeconds: 2 }
                      volumeMounts:
                        - { name: secret, mountPath: /etc/reknit, readOnly: true }
                        - { name: checkpoints, mountPath: /checkpoints }
                        - { name: home, mountPath: /var/lib/reknit }
                  volumes:
                    - { name: secret, secret: { secretName: digits-secret } }
                    - { name: checkpoints, persistentVolumeClaim: { claimName: checkpoints } }
                    - { name: home, emptyDir: {} }
---
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainJob
metadata:
  name: digits-trainjob
spec:
  runtimeRef: { kind: TrainingRuntime, name: reknit }
  trainer:
    numNodes: 2
    numProcPerNode: 1
    args: [--ring, --checkpoint-every-seconds=300, /app/examples/digits.py, --epochs=200]
