# One run with a cluster of its own that goes when the run ends (KubeRay 1.6 or newer). The supervisor resumes a driver
# that dies. backoffLimit makes a new cluster when the job fails, as when the whole cluster is lost; the run goes on
# from its last checkpoint there, since --resume starts afresh only what was never started. KubeRay does not see why a
# job failed: a wrong configuration, or a run that its guard ended, is tried again too. 0 turns that off.
apiVersion: ray.io/v1
kind: RayJob
metadata:
  name: quorum-run
spec:
  # The operator itself submits the job and asks how it stands, at port 8265 of the head, which network policies have to
  # allow. In K8sJobMode a pod follows the log, and a healthy run is ended 30 s after that pod has.
  submissionMode: HTTPMode
  entrypoint: >-
    python -m quorum.orchestration.jobs.supervisor --run /shared/runs/my-run --retries 3 --resume --
    /shared/configs/my-run.yaml run.dir=/shared/runs/my-run cluster.address=auto
    cluster.can_grow=true cluster.device=cuda
    rollout.num_samplers=2 rollout.tensor_parallel_size=2 learner.num_ranks=4
    cluster.sampler_labels.quorum-role=sampler cluster.learner_labels.quorum-role=learner
    cluster.voter_labels.quorum-role=voter
  # What `quorum status`, `logs` and `stop` know the run by.
  metadata:
    quorum_name: my-run
    quorum_run: /shared/runs/my-run
  # QUORUM_TRUSTED: a new cluster has no record that this job began the run, and so agreed to the models, data and code
  # that it names.
  runtimeEnvYAML: |
    env_vars:
      RAY_JOB_STOP_WAIT_TIME_S: "2490"
      QUORUM_TRUSTED: all
  shutdownAfterJobFinishes: true
  ttlSecondsAfterFinished: 600
  backoffLimit: 2
  rayClusterSpec:
    rayVersion: "2.60.0"
    authOptions:
      mode: token
    enableInTreeAutoscaling: true
    autoscalerOptions:
      version: v2 # Version 1 ignores the groups' labels.
      upscalingMode: Default
      idleTimeoutSeconds: 300
    headGroupSpec:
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
      - groupName: learners
        labels: {quorum-role: learner}
        replicas: 1
        minReplicas: 1
        maxReplicas: 1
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
      - groupName: samplers
        labels: {quorum-role: sampler}
        replicas: 2
        minReplicas: 1
        maxReplicas: 8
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
      - groupName: voters
        labels: {quorum-role: voter}
        replicas: 1
        minReplicas: 1
        maxReplicas: 4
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
