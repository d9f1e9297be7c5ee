# A Ray cluster on Kubernetes for any number of runs (KubeRay 1.6 or newer, Ray 2.60): one group of workers per kind of
# actor, each with a range of its own. docs/cluster.md says how to use it, and what to change: image, storage class,
# GPUs. Of a worker, CPUs and GPUs must be whole multiples of what the plan of `quorum train --dry-run` says of a rank,
# a sampler or a voter.
apiVersion: ray.io/v1
kind: RayCluster
metadata:
  name: quorum
spec:
  rayVersion: "2.60.0"
  # KubeRay makes a Secret "quorum" with the key auth_token, and gives it to every pod.
  authOptions:
    mode: token
  enableInTreeAutoscaling: true
  autoscalerOptions:
    version: v2 # Version 1 ignores the groups' labels.
    upscalingMode: Default
    # A run gives nodes back when it needs fewer samplers; a minute would be shorter than many a step.
    idleTimeoutSeconds: 300
  headGroupSpec:
    # No actor on the head: it holds Ray's own state, the dashboard and the drivers of submitted runs.
    rayStartParams:
      num-cpus: "0"
      dashboard-host: "0.0.0.0"
    template:
      metadata:
        annotations: &stays # consolidating nodes would end every run
          cluster-autoscaler.kubernetes.io/safe-to-evict: "false"
          karpenter.sh/do-not-disrupt: "true"
      spec:
        # Longer than Ray's drain below: time for an update and a checkpoint.
        terminationGracePeriodSeconds: &grace 2550
        containers:
          - name: ray-head
            image: &image registry.example.com/quorum:VERSION
            # Secrets come from here and from nowhere else: WANDB_API_KEY, HF_TOKEN, MLFLOW_TRACKING_TOKEN.
            envFrom: &secrets
              - secretRef:
                  name: quorum-secrets
                  optional: true
            # How long Ray keeps a node that was told to end while something runs on it.
            env: &drain
              - {name: RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S, value: "2490"}
            lifecycle: # a head that goes has its runs save and end
              preStop:
                exec:
                  command: [python, -m, quorum.orchestration.jobs.farewell]
            ports:
              - {containerPort: 6379, name: gcs-server}
              - {containerPort: 8265, name: dashboard}
              - {containerPort: 8080, name: metrics}
            resources:
              limits: {cpu: "8", memory: 32Gi}
              requests: {cpu: "8", memory: 32Gi}
            volumeMounts: &mounts
              - {name: shared, mountPath: /shared}
              - {name: shm, mountPath: /dev/shm}
        volumes: &volumes
          - name: shared
            persistentVolumeClaim:
              claimName: quorum-shared
          - name: shm
            emptyDir: {medium: Memory, sizeLimit: 16Gi}
  workerGroupSpecs:
    # Ranks stay for the whole run; a rank that is lost is started again from the last checkpoint.
    - groupName: learners
      labels: {quorum-role: learner}
      replicas: 1
      minReplicas: 1
      maxReplicas: 2
      rayStartParams:
        num-gpus: "4"
      template:
        metadata:
          annotations: *stays
        spec:
          terminationGracePeriodSeconds: *grace
          containers:
            - name: ray-worker
              image: *image
              envFrom: *secrets
              env: *drain
              resources:
                limits: {cpu: "32", memory: 256Gi, nvidia.com/gpu: 4}
                requests: {cpu: "32", memory: 256Gi, nvidia.com/gpu: 4}
              volumeMounts: *mounts
          volumes: *volumes
    # Samplers come and go: `quorum scale`, or rollout.autoscale; their pods may be preemptible.
    - groupName: samplers
      labels: {quorum-role: sampler}
      replicas: 2
      minReplicas: 1
      maxReplicas: 16
      rayStartParams:
        num-gpus: "2"
      template:
        spec:
          terminationGracePeriodSeconds: 120
          containers:
            - name: ray-worker
              image: *image
              envFrom: *secrets
              # A sampler keeps working this long while its replacement starts on another pod.
              env:
                - {name: RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S, value: "110"}
              resources:
                limits: {cpu: "8", memory: 64Gi, nvidia.com/gpu: 2}
                requests: {cpu: "8", memory: 64Gi, nvidia.com/gpu: 2}
              volumeMounts: *mounts
          volumes: *volumes
    # Voters need no GPU and no model.
    - groupName: voters
      labels: {quorum-role: voter}
      replicas: 1
      minReplicas: 1
      maxReplicas: 8
      rayStartParams: {}
      template:
        spec:
          containers:
            - name: ray-worker
              image: *image
              envFrom: *secrets
              resources:
                limits: {cpu: "4", memory: 8Gi}
                requests: {cpu: "4", memory: 8Gi}
              volumeMounts: *mounts
          volumes: *volumes
