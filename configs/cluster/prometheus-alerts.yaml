# Alert rules for Quorum runs. List this file under `rule_files` in Prometheus's configuration, and scrape Ray at least
# every 15 s. Runs are told apart by the names of their directories.
groups:
  - name: quorum
    rules:
      # A run's series disappear when its driver freezes or exits, and each new driver has another WorkerId.
      # This rule remembers the last state of each run's newest driver for six hours.
      - record: quorum:last_state
        expr: |
          max by (run, state) (
            last_over_time(ray_quorum_run_state[6h]) == 1
            and ignoring (state) topk by (run) (1, last_over_time(ray_quorum_progress_timestamp_seconds[6h]))
          )

      - alert: QuorumRunStalled
        expr: |
          max by (run) (quorum:last_state{state=~"starting|running"})
          unless on (run) (time() - ray_quorum_progress_timestamp_seconds < 1800)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Run {{ $labels.run }} has stalled.
          description: Its driver is frozen or gone, or has made no progress for over 30 minutes. Check `quorum status`.

      - alert: QuorumRunFailed
        expr: max by (run) (quorum:last_state{state="failed"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Run {{ $labels.run }} has failed and has not restarted.
          description: The error is at the end of run.log. Fix its cause and resume the run.

      - alert: QuorumRepeatedRestarts
        expr: max by (run) (last_over_time(ray_quorum_restarts[5m])) - min by (run) (min_over_time(ray_quorum_restarts[1h])) >= 3
        labels: {severity: warning}
        annotations:
          summary: Run {{ $labels.run }} has restarted {{ $value }} times in an hour.
          description: Each restart repeats the steps since the last checkpoint. The causes are in run.log.

      - record: quorum:samplers_lost:1h
        expr: max by (run) (ray_quorum_samplers_lost - min_over_time(ray_quorum_samplers_lost[1h]))

      - alert: QuorumSamplersLost
        expr: |
          quorum:samplers_lost:1h >= 3
          or quorum:samplers_lost:1h > 0 and on (run) ray_quorum_samplers_alive < max_over_time(ray_quorum_samplers_alive[1h])
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Run {{ $labels.run }} has lost samplers ({{ $value }} in the last hour).
          description: Samplers keep failing, or a replacement has not started. The causes are in run.log.

      - alert: QuorumCollapse
        expr: max by (run) (last_over_time(ray_quorum_collapse_alarms[1h]) - min_over_time(ray_quorum_collapse_alarms[1h])) > 0
        labels: {severity: critical}
        annotations:
          summary: The collapse guard has intervened in run {{ $labels.run }}.
          description: Run `quorum report` to see the reason and the guard's actions.
