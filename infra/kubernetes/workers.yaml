# One job of up to four nodes, a pod each. An indexed Job and no StatefulSet: a StatefulSet would start a pod again that
# has finished its training. A pod that dies is replaced and joins the running job; until then the others train on. A pod
# that is told to end (a drained machine, a preemption) leaves at a step boundary: nothing is computed again.
# That describes ring mode, which the example uses. In restart mode, all ranks restart whenever a pod leaves or joins.
apiVersion: batch/v1
kind: Job
metadata:
  name: digits
spec:
  completionMode: Indexed
  completions: 4
  parallelism: 4
  # Pods that fail over the whole run, drained and preempted ones left out. Nothing fails the Job sooner: what one pod
  # cannot begin with (a volume that its machine has not mounted) does not concern the others.
  backoffLimit: 30
  # A node is replaced once it is gone, so never two have one name.
  podReplacementPolicy: Failed
  podFailurePolicy:
    rules:
      - action: Ignore
        onPodConditions:
          - { type: DisruptionTarget, status: "True" }
  template:
    metadata:
      labels: { app: digits }
    spec:
      restartPolicy: Never
      # twice --grace, and some
      terminationGracePeriodSeconds: 75
      # the image's user; the volumes, which belong to root otherwise, are given to its group
      securityContext: { runAsNonRoot: true, runAsUser: 10001, fsGroup: 10001, fsGroupChangePolicy: OnRootMismatch }
      containers:
        - name: node
          image: reknit:0.1
          command: ["reknit"]
          args:
            - run
            - --job=digits
            # Trains with two to four pods. Use --nnodes=4 if the script needs a fixed world size.
            - --nnodes=2:4
            - --nproc-per-node=1
            # a pod that replaces another is the same node come back
            - --node=digits-$(JOB_COMPLETION_INDEX)
            - --host=$(POD_IP)
            - --health-port=8081
            - --secret-file=/etc/reknit/secret
            - --checkpoint-dir=/checkpoints
            - --checkpoint-every-seconds=300
            # your script, and all after it is the script's
            - /app/examples/digits.py
            - --epochs=200
          env:
            # Which run the pod belongs to: one that comes when the run is completed ends at once, with exit code 0.
            - name: REKNIT_RUN_ID
              valueFrom: { fieldRef: { fieldPath: "metadata.labels['batch.kubernetes.io/controller-uid']" } }
            - name: NATS_PASSWORD
              valueFrom: { secretKeyRef: { name: reknit-nats, key: password } }
            # not among the arguments, which everybody on the machine can read
            - name: REKNIT_NATS
              value: nats://reknit:$(NATS_PASSWORD)@nats:4222
            - name: POD_IP
              valueFrom: { fieldRef: { fieldPath: status.podIP } }
          # Live: its agent works, with or without the broker. Ready: a worker of it is in the world, so one that still
          # learns does not count for the disruption budget.
          startupProbe: { httpGet: { path: /livez, port: 8081 }, periodSeconds: 2, failureThreshold: 300 }
          livenessProbe: { httpGet: { path: /livez, port: 8081 }, timeoutSeconds: 5, failureThreshold: 12 }
          readinessProbe: { httpGet: { path: /readyz, port: 8081 }, periodSeconds: 2 }
          resources:
            requests: { cpu: "2", memory: 4Gi }
            limits: { memory: 4Gi }
          volumeMounts:
            - { name: secret, mountPath: /etc/reknit, readOnly: true }
            - { name: checkpoints, mountPath: /checkpoints }
            - { name: home, mountPath: /var/lib/reknit }
      volumes:
        - name: secret
          secret: { secretName: digits-secret }
        - name: checkpoints
          persistentVolumeClaim: { claimName: checkpoints }
        - name: home
          emptyDir: {}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app: digits }
---
# Who drains machines waits while fewer than --nnodes asks for would be left. Not maxUnavailable: of a Job's pods that
# allows no eviction at all.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: digits
spec:
  minAvailable: 2
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: { app: digits }
