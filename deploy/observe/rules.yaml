# Prometheus alerts; test them with `promtool test rules rules.test.yaml`. `runbook` links to the relevant docs. Regions
# are distinguished by the label that `flotilla balancer export prometheus-sd` adds to its targets.
groups:
  - name: flotilla.fleet
    rules:
      - alert: FlotillaNodeDown
        expr: up{job="flotilla"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "node {{ $labels.instance }}  is unreachable"
          runbook: docs/operations.md#replace-a-failed-node
      - alert: FlotillaNoLeader
        expr: max by (region) (flotilla_raft_has_leader) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "no leader in region {{ $labels.region }}: traffic is still served, but changes are blocked"
          runbook: docs/backup.md#temporary-loss-of-quorum
      - alert: FlotillaClusterAlarm
        expr: max by (region) (flotilla_cluster_alarms) > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "replicas in region {{ $labels.region }} have diverged, or a node has set aside changes that the cluster lacks"
          runbook: docs/backup.md#alarms
      # Members that are down no longer export any series.
      - alert: FlotillaQuorumAtRisk
        expr: |
          count by (region) (flotilla_raft_voter == 1) <= floor(max by (region) (flotilla_raft_voters) / 2) + 1
            and max by (region) (flotilla_raft_voters) > 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "region {{ $labels.region }} cannot tolerate another voter failure: {{ $value }} are left"
          runbook: docs/operations.md#replace-a-failed-node
      # The problems of `flotilla status` that have no alert of their own. Each keeps its severity.
      - alert: FlotillaFleetProblem
        expr: |
          max by (region, kind, severity) (flotilla_fleet_problems{severity!="info",
            kind=~"target_down|node_connectivity|discovery_error|app_down|app_degraded|rollout_failed"}) > 0
        for: 2m
        annotations:
          summary: "region {{ $labels.region }} has {{ $value }} problems of kind {{ $labels.kind }}: see `flotilla status`"
          runbook: docs/health.md#problems
      # A node that Prometheus reaches may still be cut off from the leader.
      - alert: FlotillaNodeNotReporting
        expr: |
          max by (region) (flotilla_fleet_nodes{state="down"}) > 0 unless on (region) up{job="flotilla"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} nodes of region {{ $labels.region }} do not report to the leader: see `flotilla status`"
          runbook: docs/troubleshooting.md#a-node-is-unhealthy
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
      - alert: FlotillaStoreStuck
        expr: flotilla_store_writable == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "the disk of {{ $labels.instance }} is full or failing; the node keeps serving its current configuration"
          runbook: docs/troubleshooting.md#a-disk-is-full-read-only-or-failing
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
      - alert: FlotillaBalancerOutOfSync
        expr: flotilla_balancer_in_sync == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "load balancer {{ $labels.balancer }} is out of sync: see `flotilla balancer describe`"
          runbook: docs/troubleshooting.md#a-load-balancer-is-out-of-sync

  - name: flotilla.traffic
    rules:
      - record: app:flotilla_http_requests:rate5m
        expr: sum by (region, app, code_class) (rate(flotilla_http_requests_total[5m]))
      - alert: FlotillaHighErrorRate
        expr: |
          sum by (region, app) (app:flotilla_http_requests:rate5m{code_class="5xx"})
            / sum by (region, app) (app:flotilla_http_requests:rate5m) > 0.05
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.app }}: {{ $value | humanizePercentage }} of the responses are errors"
          runbook: docs/troubleshooting.md#requests-fail
      - alert: FlotillaNoHealthyTargets
        expr: max by (app, instance) (flotilla_target_healthy) == 0
        for: 15s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.app }} has no healthy target on {{ $labels.instance }}"
          runbook: docs/troubleshooting.md#a-target-gets-no-traffic
      - alert: FlotillaRolloutStuck
        expr: flotilla_rollout_in_progress == 1 and time() - flotilla_rollout_last_progress_timestamp_seconds > 600
        labels: { severity: warning }
        annotations:
          summary: "the rollout of {{ $labels.app }} has made no progress for ten minutes: see `flotilla rollout status`"
          runbook: docs/troubleshooting.md#a-rollout-is-stuck-or-fails
      - alert: FlotillaDrainForced
        expr: increase(flotilla_listener_drain_forced_total[10m]) > 0
        labels: { severity: info }
        annotations:
          summary: "{{ $labels.app }}: sessions were force-closed because they exceeded `rollout.drain`"
          runbook: docs/guarantees.md#configuration-changes-drop-no-traffic
      - alert: FlotillaCertificateExpiry
        # Short-lived certificates are renewed when a third of their lifetime is left.
        expr: |
          flotilla_tls_certificate_not_after_timestamp_seconds - time() < 14 * 86400
          unless flotilla_tls_certificate_not_after_timestamp_seconds - time()
            > (flotilla_tls_certificate_not_after_timestamp_seconds - flotilla_tls_certificate_not_before_timestamp_seconds) / 4
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "certificate {{ $labels.certificate }} expires in {{ $value | humanizeDuration }}"
          runbook: docs/troubleshooting.md#tls-handshakes-fail-or-a-certificate-is-missing
      - alert: FlotillaCertificateRenewalFailing
        expr: max by (region) (flotilla_acme_orders_failing{kind="renewal"}) > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} certificates failed to renew: see `flotilla cert list`"
          runbook: docs/troubleshooting.md#tls-handshakes-fail-or-a-certificate-is-missing

  - name: flotilla.process
    rules:
      - alert: FlotillaFilesExhausted
        expr: process_open_fds{job="flotilla"} / process_max_fds{job="flotilla"} > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is using {{ $value | humanizePercentage }} of its file descriptor limit"
          runbook: docs/production.md#kernel-settings-sysctl
      - alert: FlotillaOverloaded
        expr: flotilla_overloaded == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is low on memory and is rejecting new connections"
          runbook: docs/troubleshooting.md#a-node-is-unhealthy
      - alert: FlotillaPanic
        expr: flotilla_panics_total > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has had a panic since it started: see its log"
          runbook: docs/troubleshooting.md#a-node-has-had-a-panic
