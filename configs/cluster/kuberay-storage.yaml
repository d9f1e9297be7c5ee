# The volume that all pods of kuberay-cluster.yaml and kuberay-job.yaml mount. Create it once; it outlives both.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: quorum-shared
spec:
  # Every pod writes to this volume, which holds the run directories and models.
  accessModes: [ReadWriteMany]
  storageClassName: nfs
  resources:
    requests:
      storage: 2Ti
