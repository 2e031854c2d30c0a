# Run one worker for each GPU, in two pods. docs/kubernetes.md says what the cluster needs.
#
# This Service gives each pod a name, such as train-0.train. Several Jobs can share it.
apiVersion: v1
kind: Service
metadata:
  name: train
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app: train
---
apiVersion: batch/v1
kind: Job
metadata:
  name: train
spec:
  completionMode: Indexed
  completions: 2  # Set these two to the number of GPU pods.
  parallelism: 2
  # A pod that fails is replaced, and the script resumes from its checkpoint.
  backoffLimit: 10  # When the script fails, each pod counts once.
  podFailurePolicy:
    rules:
      # A pod that is evicted or preempted does not count towards that limit.
      - action: Ignore
        onPodConditions:
          - type: DisruptionTarget
      # Nor do the others, which stop with this code when the first pod is evicted.
      - action: Ignore
        onExitCodes:
          operator: In
          values: [143]
  template:
    metadata:
      labels:
        app: train
    spec:
      subdomain: train
      restartPolicy: Never
      # This must cover the rest of a step, the workers' death and the write.
      terminationGracePeriodSeconds: 180
      containers:
        - name: train
          image: registry.example.com/train:1
          # No shell comes first, so that SIGTERM reaches the launcher.
          command:
            - peer-runtime
            - launch
            - --nnodes=2
            - --node-rank=$(JOB_COMPLETION_INDEX)
            - --rdzv-endpoint=$(JOB_NAME)-0.train:29400
            - --join-timeout=600  # Wait for an evicted pod's replacement, and then restart.
            - --shutdown-timeout=150
            - --log-dir=/shared/logs
          args: [--nproc-per-node=gpu, train.py, --steps=100000, --out=/shared/checkpoints]
          env:
            - name: JOB_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['batch.kubernetes.io/job-name']
            # Without a key, any pod that reaches the endpoint can run code in the job.
            - name: RUNTIME_JOB_KEY
              valueFrom:
                secretKeyRef:
                  name: train-key
                  key: key
          # `kubectl describe pod` then shows why a pod has failed.
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            limits:
              nvidia.com/gpu: 8
              # Your device plug-in sets this name. Without RDMA, delete the line.
              rdma/hca: 1
          # RDMA pins memory. Without RDMA, delete this: Pod Security's level `baseline` refuses it.
          securityContext:
            capabilities:
              add: [IPC_LOCK]
          volumeMounts:
            - name: shm
              mountPath: /dev/shm
            - name: shared
              mountPath: /shared
      volumes:
        # A pod's own /dev/shm has 64 MB, which is too little for NCCL and for data loaders.
        - name: shm
          emptyDir:
            medium: Memory
        - name: shared
          persistentVolumeClaim:
            claimName: train-shared
