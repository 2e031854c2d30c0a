# Run one worker for each GPU, in two pods. This is job.yaml for a cluster that has JobSet.
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: train  # --rdzv-endpoint has this name twice.
spec:
  # JobSet makes a headless Service, in which the first pod is train-node-0-0.train.
  network:
    enableDNSHostnames: true
    publishNotReadyAddresses: true
  # When a pod fails or is evicted, all pods start anew, and the script resumes from its checkpoint.
  failurePolicy:
    maxRestarts: 10
    restartStrategy: BlockingRecreate
  replicatedJobs:
    - name: node
      replicas: 1
      template:
        spec:
          completionMode: Indexed
          completions: 2  # Keep these two equal to --nnodes.
          parallelism: 2
          backoffLimit: 0
          template:
            spec:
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
                    - --rdzv-endpoint=train-node-0-0.train:29400
                    - --join-timeout=600
                    - --shutdown-timeout=150
                    - --log-dir=/shared/logs
                  args: [--nproc-per-node=gpu, train.py, --steps=100000, --out=/shared/checkpoints]
                  env:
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
                  # RDMA pins memory. Without RDMA, delete this: Pod Security's `baseline` refuses it.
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
