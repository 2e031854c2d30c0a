# Add two pods without GPUs to the job of job.yaml, whose --nnodes must then be 4.
apiVersion: batch/v1
kind: Job
metadata:
  name: train-cpu
spec:
  completionMode: Indexed
  completions: 2
  parallelism: 2
  backoffLimit: 10
  podFailurePolicy:
    rules:
      - action: Ignore
        onPodConditions:
          - type: DisruptionTarget
      - action: Ignore
        onExitCodes:
          operator: In
          values: [143]
  template:
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 180
      containers:
        - name: train
          image: registry.example.com/train:1
          command:
            - peer-runtime
            - launch
            - --nnodes=4
            - --rdzv-endpoint=train-0.train:29400
            - --join-timeout=600
            - --log-dir=/shared/logs
          args: [--job=job.toml]
          env:
            - name: RUNTIME_JOB_KEY
              valueFrom:
                secretKeyRef:
                  name: train-key
                  key: key
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            requests:
              cpu: 16
          volumeMounts:
            - name: shm
              mountPath: /dev/shm
            - name: shared
              mountPath: /shared
      volumes:
        - name: shm
          emptyDir:
            medium: Memory
        - name: shared
          persistentVolumeClaim:
            claimName: train-shared
