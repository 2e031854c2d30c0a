# The claim that the examples expect.
apiVersion: v1
kind: PersistentVolume
metadata:
  name: shared
spec:
  accessModes: [ReadWriteMany]
  capacity:
    storage: 1Gi
  hostPath:
    path: /run/shared
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: train-shared
spec:
  accessModes: [ReadWriteMany]
  resources:
    requests:
      storage: 1Gi
