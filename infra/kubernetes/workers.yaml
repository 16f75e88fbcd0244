# A training job with up to four nodes, one per pod. It is an indexed Job because a StatefulSet would restart pods that
# have finished training. In ring mode, which this example uses, a failed pod is replaced and rejoins the job while the
# other pods continue training. A pod that is drained or preempted leaves at a step boundary, so no work is repeated. In
# restart mode, all ranks restart whenever a pod leaves or joins.
apiVersion: batch/v1
kind: Job
metadata:
  name: digits
spec:
  completionMode: Indexed
  # In restart mode, the pods beyond the maximum of --nnodes are spares.
  completions: 4
  parallelism: 4
  # The number of pod failures allowed over the whole run, excluding drains and preemptions. No rule fails the Job
  # earlier, because a startup failure of one pod, such as a missing volume mount, does not affect the other pods.
  backoffLimit: 30
  # Replace a pod only after it has terminated, so that two pods never use the same node name.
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
      # This must be somewhat more than twice --grace.
      terminationGracePeriodSeconds: 75
      # Run as the image's user, and give its group access to the volumes, which are otherwise owned by root.
      securityContext: { runAsNonRoot: true, runAsUser: 10001, fsGroup: 10001, fsGroupChangePolicy: OnRootMismatch }
      enableServiceLinks: false
      containers:
        - name: node
          image: reknit:0.8
          command: ["reknit"]
          args:
            - run
            - --job=digits
            # The example calls reknit.join(). Remove this flag for a torchrun script.
            - --ring
            # Trains with two to four pods. Use --nnodes=4 if the script needs a fixed world size.
            - --nnodes=2:4
            # A pod may be pending for hours, so the other pods wait for it without a limit.
            - --rdzv-conf=join_timeout=0
            - --nproc-per-node=1
            # A replacement pod rejoins under the same node name.
            - --node=digits-$(JOB_COMPLETION_INDEX)
            - --host=$(POD_IP)
            - --health-port=8081
            - --secret-file=/etc/reknit/secret
            - --checkpoint-dir=/checkpoints
            - --checkpoint-every-seconds=300
            # Your training script. All further arguments are passed to it.
            - /app/examples/digits.py
            - --epochs=200
          env:
            # Identifies the run. A pod that starts after the run has completed exits immediately with code 0.
            - name: REKNIT_RUN_ID
              valueFrom: { fieldRef: { fieldPath: "metadata.labels['batch.kubernetes.io/controller-uid']" } }
            - name: NATS_PASSWORD
              valueFrom: { secretKeyRef: { name: reknit-nats, key: password } }
            # Pass this in the environment, because every user of the machine can read command-line arguments.
            - name: REKNIT_NATS
              value: nats://reknit:$(NATS_PASSWORD)@nats:4222
            - name: POD_IP
              valueFrom: { fieldRef: { fieldPath: status.podIP } }
            # The report of a bad node must name the machine to cordon, and not the pod.
            - name: NODE_NAME
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
            - name: REKNIT_LABELS
              value: hostname=$(NODE_NAME)
          # The pod is live while its agent is running, even if the broker is down. It is ready once one of its workers
          # is a member of the job, so a pod that is still syncing does not count toward the disruption budget.
          # A spare is ready too, unless the job considers it bad.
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
# Blocks a drain that would leave fewer nodes than the minimum of --nnodes. Do not use maxUnavailable, which prevents
# all evictions of a Job's pods.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: digits
spec:
  # Keep this equal to the minimum of --nnodes.
  minAvailable: 2
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: { app: digits }
