# Prometheus alerts; test them with `promtool test rules rules.test.yaml`. `runbook` links to the relevant docs. Regions
# are distinguished by the label that `flotilla balancer export prometheus-sd` adds to its targets.
groups:
  - name: flotilla.fleet
    rules:
      # Every problem of `flotilla status`, with its severity. Planned states, such as maintenance, are `info`.
      - alert: FlotillaFleetProblem
        expr: max by (region, kind, severity) (flotilla_fleet_problems{severity!="info"}) > 0
        for: 1m
        annotations:
          summary: "region {{ $labels.region }} has {{ $value }} problems of kind {{ $labels.kind }}: see `flotilla status`"
          runbook: docs/health.md#problems
      # Only a leader exports problems. The next three alerts cover a leader that is absent, unseen or unaware.
      - alert: FlotillaNoLeader
        expr: max by (region) (up{job="flotilla"}) unless max by (region) (flotilla_raft_has_leader) == 1
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "no node of region {{ $labels.region }} reports a leader: changes are blocked, and its health is unknown"
          runbook: docs/backup.md#temporary-loss-of-quorum
      - alert: FlotillaNodeDown
        expr: |
          up{job="flotilla"} == 0 unless on (region)
            sum by (region) (flotilla_fleet_nodes{state=~"down|stopped|drained"}) >= count by (region) (up{job="flotilla"} == 0)
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Prometheus fails to scrape {{ $labels.instance }}"
          runbook: docs/troubleshooting.md#a-node-is-unhealthy
      - alert: FlotillaClusterAlarm
        expr: max by (region) (flotilla_cluster_alarms) > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "replicas in region {{ $labels.region }} have diverged, or a node has set aside changes that the cluster lacks"
          runbook: docs/backup.md#alarms
      - alert: FlotillaLeaderFlapping
        expr: max by (region) (increase(flotilla_raft_leader_changes_total[1h])) > 3
        labels: { severity: warning }
        annotations:
          summary: "the leader of region {{ $labels.region }} changed {{ $value | humanize }} times in an hour"
          runbook: docs/troubleshooting.md#a-node-is-unhealthy
      - alert: FlotillaApplyLag
        expr: max by (region) (flotilla_raft_log_index) - on (region) group_right () flotilla_raft_applied_index > 100
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is {{ $value }} log entries behind"
          runbook: docs/troubleshooting.md#a-node-is-unhealthy
      - alert: FlotillaStoreGrowth
        # A node that has just started has no trend.
        expr: predict_linear(flotilla_store_free_bytes[6h], 3 * 86400) < 0 and flotilla_store_free_bytes offset 5h
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "the disk of {{ $labels.instance }} is predicted to be full within three days"
          runbook: docs/troubleshooting.md#a-disk-is-full-read-only-or-failing
      - alert: FlotillaConfigRefused
        expr: increase(flotilla_config_apply_failures_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} failed to apply its configuration: see `flotilla rollout status`"
          runbook: docs/troubleshooting.md#a-rollout-is-stuck-or-fails

  - name: flotilla.traffic
    rules:
      - record: app:flotilla_http_requests:rate5m
        expr: sum by (region, app, code_class) (rate(flotilla_http_requests_total[5m]))
      - alert: FlotillaHighErrorRate
        expr: |
          sum by (region, app) (app:flotilla_http_requests:rate5m{code_class="5xx"})
            / sum by (region, app) (app:flotilla_http_requests:rate5m) > 0.05
          unless sum by (region, app) (rate(flotilla_connections_rejected_total{reason=~"maintenance|paused"}[5m])) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.app }}: {{ $value | humanizePercentage }} of the responses are errors"
          runbook: docs/troubleshooting.md#requests-fail
      - alert: FlotillaDrainForced
        expr: increase(flotilla_listener_drain_forced_total[10m]) > 0
        labels: { severity: info }
        annotations:
          summary: "{{ $labels.app }}: sessions were force-closed because they exceeded `rollout.drain`"
          runbook: docs/guarantees.md#configuration-changes-drop-no-traffic

  - name: flotilla.process
    rules:
      - alert: FlotillaFilesExhausted
        expr: process_open_fds{job="flotilla"} / process_max_fds{job="flotilla"} > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is using {{ $value | humanizePercentage }} of its file descriptor limit"
          runbook: docs/production.md#kernel-settings-sysctl
