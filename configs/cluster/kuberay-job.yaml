# One run on a dedicated cluster, which is deleted when the run ends. It needs KubeRay 1.6 or newer.
# The supervisor restarts a failed driver. If the whole job fails, for example because the cluster is lost, KubeRay
# creates a new cluster up to backoffLimit times, and --resume continues from the last checkpoint.
# KubeRay does not know why a job failed, so it also retries an invalid configuration or a run that the collapse guard
# stopped. Set backoffLimit to 0 to disable these retries.
apiVersion: ray.io/v1
kind: RayJob
metadata:
  name: quorum-run
spec:
  # The operator submits and polls the job on port 8265 of the head, so network policies must allow that connection.
  # K8sJobMode would follow the log from a separate pod, and end a healthy run 30 s after that pod ends.
  submissionMode: HTTPMode
  entrypoint: >-
    exec python -m quorum.orchestration.jobs.supervisor --run /shared/runs/my-run --retries 3 --resume --
    /shared/configs/my-run.yaml run.dir=/shared/runs/my-run cluster.address=auto
    cluster.num_gpus=16 cluster.can_grow=true cluster.device=cuda
  # `quorum status`, `logs` and `stop` find the run by this metadata.
  metadata:
    quorum_name: my-run
    quorum_run: /shared/runs/my-run
  # QUORUM_TRUSTED approves the models, data and code that the run's stored configuration names. A new cluster has no
  # record that this job created the run, and would otherwise refuse to resume it.
  runtimeEnvYAML: |
    env_vars:
      RAY_JOB_STOP_WAIT_TIME_S: "2490"
      QUORUM_TRUSTED: all
  shutdownAfterJobFinishes: true
  ttlSecondsAfterFinished: 600
  backoffLimit: 2
  rayClusterSpec:
    rayVersion: "2.61.0"
    authOptions:
      mode: token
    enableInTreeAutoscaling: true
    autoscalerOptions:
      version: v2
      upscalingMode: Default
      idleTimeoutSeconds: 300
    headGroupSpec:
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
              envFrom: &secrets
                - secretRef:
                    name: quorum-secrets
                    optional: true
              env: &env
                # Ray's default of 15 starves workers on a busy node.
                - {name: RAY_worker_niceness, value: "0"}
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
      # Give each pod all GPUs of its node, because NCCL cannot use NVLink between pods.
      - groupName: gpus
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
                resources:
                  limits: {cpu: "64", memory: 768Gi, nvidia.com/gpu: 8}
                  requests: {cpu: "64", memory: 768Gi, nvidia.com/gpu: 8}
                volumeMounts: *mounts
            volumes: *volumes
