# A long-lived Ray cluster for any number of runs. It needs KubeRay 1.6 or newer and Ray 2.61.
# Set the image and the resource amounts first; docs/how-to/use-a-cluster.md shows the commands.
# Give each GPU pod all GPUs of its node, because NCCL cannot use NVLink between pods.
apiVersion: ray.io/v1
kind: RayCluster
metadata:
  name: quorum
spec:
  rayVersion: "2.61.0"
  # KubeRay creates the Secret "quorum" with the key auth_token and passes the token to every pod.
  authOptions:
    mode: token
  enableInTreeAutoscaling: true
  autoscalerOptions:
    version: v2 # Version 1 ignores the groups' labels.
    upscalingMode: Default
    # Idle pods are removed after this time. Ray's default of one minute is shorter than many training steps.
    idleTimeoutSeconds: 300
  headGroupSpec:
    # The head runs Ray's control plane, the dashboard and the drivers of submitted runs, but no actors.
    rayStartParams:
      num-cpus: "0"
      dashboard-host: "0.0.0.0"
    template:
      metadata:
        annotations: &stays # Node consolidation must not evict these pods.
          cluster-autoscaler.kubernetes.io/safe-to-evict: "false"
          karpenter.sh/do-not-disrupt: "true"
      spec:
        # This must exceed Ray's drain timeout below, which allows for an update and a checkpoint.
        terminationGracePeriodSeconds: &grace 2550
        containers:
          - name: ray-head
            image: &image registry.example.com/quorum:VERSION
            # This Secret provides WANDB_API_KEY, HF_TOKEN and MLFLOW_TRACKING_TOKEN.
            envFrom: &secrets
              - secretRef:
                  name: quorum-secrets
                  optional: true
            env: &env
              # Ray's default of 15 starves workers on a busy node.
              - &niceness {name: RAY_worker_niceness, value: "0"}
              # How long Ray keeps a terminating node alive while work still runs on it.
              - {name: RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S, value: "2490"}
              # Stops Ray's usage reports and its queries to cloud metadata addresses.
              - {name: RAY_START_HOOK, value: quorum.telemetry.disable_in_ray}
            lifecycle: # Before the head terminates, its runs save a checkpoint and stop.
              preStop:
                exec:
                  command: [python, -m, quorum.orchestration.jobs.prestop]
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
    # These pods hold the learner ranks, and the samplers that share their nodes. Use stable nodes: if a rank is lost,
    # all ranks restart from the last checkpoint.
    - groupName: learners
      labels: {quorum-role: learner}
      replicas: 2
      minReplicas: 1
      maxReplicas: 8
      rayStartParams: {}
      template:
        metadata:
          annotations: *stays
        spec:
          terminationGracePeriodSeconds: *grace
          containers:
            - name: ray-worker
              image: *image
              envFrom: *secrets
              env: *env
              resources: &node
                limits: {cpu: "64", memory: 768Gi, nvidia.com/gpu: 8}
                requests: {cpu: "64", memory: 768Gi, nvidia.com/gpu: 8}
              volumeMounts: *mounts
          volumes: *volumes
    # These pods are for runs whose samplers have separate GPUs. They may run on preemptible nodes.
    - groupName: samplers
      labels: {quorum-role: sampler}
      replicas: 0
      minReplicas: 0
      maxReplicas: 8
      rayStartParams: {}
      template:
        spec:
          terminationGracePeriodSeconds: 120
          containers:
            - name: ray-worker
              image: *image
              envFrom: *secrets
              env:
                - *niceness
                # A sampler keeps working this long while its replacement starts on another pod.
                - {name: RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S, value: "110"}
              resources: *node
              volumeMounts: *mounts
          volumes: *volumes
    # Voting workers need neither a GPU nor the model.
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
              env: [*niceness]
              resources:
                limits: {cpu: "4", memory: 8Gi}
                requests: {cpu: "4", memory: 8Gi}
              volumeMounts: *mounts
          volumes: *volumes
