# `promtool test rules rules.test.yaml`: each alert fires when it should, and none fires in a healthy fleet.
rule_files: [rules.yaml]
evaluation_interval: 15s

tests:
  - name: no alerts fire for a healthy region or a single-node cluster
    interval: 15s
    input_series:
      - { series: 'up{job="flotilla",instance="n1",region="fra"}', values: 1x400 }
      - { series: 'flotilla_raft_has_leader{instance="n1",region="fra"}', values: 1x400 }
      - { series: 'flotilla_raft_leader_changes_total{instance="n1",region="fra"}', values: 1x400 }
      - { series: 'flotilla_raft_log_index{instance="n1",region="fra"}', values: 1000x400 }
      - { series: 'flotilla_raft_applied_index{instance="n1",region="fra"}', values: 950x400 }
      - { series: 'flotilla_store_free_bytes{instance="n1",region="fra"}', values: 100000000000x400 }
      - { series: 'flotilla_config_apply_failures_total{instance="n1",region="fra"}', values: 2x400 }
      - { series: 'flotilla_http_requests_total{instance="n1",region="fra",app="web",code_class="2xx"}', values: 0+100x400 }
      - { series: 'flotilla_http_requests_total{instance="n1",region="fra",app="web",code_class="5xx"}', values: 0+1x400 }
      - { series: 'flotilla_listener_drain_forced_total{instance="n1",region="fra",app="web"}', values: 3x400 }
      - { series: 'process_open_fds{job="flotilla",instance="n1",region="fra"}', values: 500x400 }
      - { series: 'process_max_fds{job="flotilla",instance="n1",region="fra"}', values: 1000x400 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 90m, exp_samples: [] }
      - expr: app:flotilla_http_requests:rate5m
        eval_time: 90m
        exp_samples:
          - { labels: 'app:flotilla_http_requests:rate5m{region="fra",app="web",code_class="2xx"}', value: 6.666666666666667 }
          - { labels: 'app:flotilla_http_requests:rate5m{region="fra",app="web",code_class="5xx"}', value: 0.06666666666666667 }

  - name: a node is not scraped, and then its region loses the leader
    interval: 15s
    input_series:
      - { series: 'up{job="flotilla",instance="n1",region="fra"}', values: 1x80 }
      - { series: 'up{job="flotilla",instance="n2",region="fra"}', values: 1x80 }
      - { series: 'up{job="flotilla",instance="n3",region="fra"}', values: 1x8 0x80 }
      - { series: 'flotilla_raft_has_leader{instance="n1",region="fra"}', values: 1x40 0x40 }
      - { series: 'flotilla_raft_has_leader{instance="n2",region="fra"}', values: 1x40 0x40 }
      - { series: 'flotilla_raft_has_leader{instance="n1",region="ams"}', values: 1x80 }
    alert_rule_test:
      - { eval_time: 2m, alertname: FlotillaNodeDown, exp_alerts: [] }
      - eval_time: 5m
        alertname: FlotillaNodeDown
        exp_alerts:
          - exp_labels: { severity: warning, job: flotilla, instance: n3, region: fra }
            exp_annotations: { summary: Prometheus fails to scrape n3, runbook: docs/troubleshooting.md#a-node-is-unhealthy }
      - { eval_time: 10m, alertname: FlotillaNoLeader, exp_alerts: [] }
      - eval_time: 11m
        alertname: FlotillaNoLeader
        exp_alerts:
          - exp_labels: { severity: critical, region: fra }
            exp_annotations:
              summary: "no node of region fra reports a leader: changes are blocked, and its health is unknown"
              runbook: docs/backup.md#temporary-loss-of-quorum

  - name: a node lags, and its disk fills up
    interval: 1m
    input_series:
      - { series: 'flotilla_raft_log_index{instance="n1",region="fra"}', values: 1000x480 }
      - { series: 'flotilla_raft_applied_index{instance="n1",region="fra"}', values: 1000x480 }
      - { series: 'flotilla_raft_applied_index{instance="n2",region="fra"}', values: 800x480 }
      - { series: 'flotilla_raft_leader_changes_total{instance="n1",region="fra"}', values: 0x400 1 2 3 4 5 6x60 }
      - { series: 'flotilla_store_free_bytes{instance="n2",region="fra"}', values: 1000000000-1000000x480 }
    alert_rule_test:
      - eval_time: 5m
        alertname: FlotillaApplyLag
        exp_alerts:
          - exp_labels: { severity: warning, instance: n2, region: fra }
            exp_annotations: { summary: n2 is 200 log entries behind, runbook: docs/troubleshooting.md#a-node-is-unhealthy }
      - { eval_time: 390m, alertname: FlotillaLeaderFlapping, exp_alerts: [] }
      - eval_time: 420m
        alertname: FlotillaLeaderFlapping
        exp_alerts:
          - exp_labels: { severity: warning, region: fra }
            exp_annotations:
              summary: the leader of region fra changed 6 times in an hour
              runbook: docs/troubleshooting.md#a-node-is-unhealthy
      - eval_time: 420m
        alertname: FlotillaStoreGrowth
        exp_alerts:
          - exp_labels: { severity: warning, instance: n2, region: fra }
            exp_annotations:
              summary: the disk of n2 is predicted to be full within three days
              runbook: docs/troubleshooting.md#a-disk-is-full-read-only-or-failing

  - name: an app has errors and force-closed sessions, while another is in maintenance
    interval: 15s
    input_series:
      - { series: 'flotilla_http_requests_total{instance="n1",region="fra",app="web",code_class="2xx"}', values: 0+90x100 }
      - { series: 'flotilla_http_requests_total{instance="n1",region="fra",app="web",code_class="5xx"}', values: 0+10x100 }
      - { series: 'flotilla_http_requests_total{instance="n1",region="fra",app="shop",code_class="5xx"}', values: 0+10x100 }
      - { series: 'flotilla_connections_rejected_total{instance="n1",region="fra",app="shop",reason="maintenance"}', values: 0+10x100 }
      - { series: 'flotilla_listener_drain_forced_total{instance="n1",region="fra",app="web"}', values: 0x40 1x60 }
      - { series: 'flotilla_config_apply_failures_total{instance="n1",region="fra"}', values: 0x40 1x60 }
    alert_rule_test:
      - eval_time: 15m
        alertname: FlotillaHighErrorRate
        exp_alerts:
          - exp_labels: { severity: critical, region: fra, app: web }
            exp_annotations: { summary: "web: 10% of the responses are errors", runbook: docs/troubleshooting.md#requests-fail }
      - { eval_time: 9m, alertname: FlotillaDrainForced, exp_alerts: [] }
      - eval_time: 12m
        alertname: FlotillaDrainForced
        exp_alerts:
          - exp_labels: { severity: info, instance: n1, region: fra, app: web }
            exp_annotations:
              summary: "web: sessions were force-closed because they exceeded `rollout.drain`"
              runbook: docs/guarantees.md#configuration-changes-drop-no-traffic
      - eval_time: 12m
        alertname: FlotillaConfigRefused
        exp_alerts:
          - exp_labels: { severity: warning, instance: n1, region: fra }
            exp_annotations:
              summary: "n1 failed to apply its configuration: see `flotilla rollout status`"
              runbook: docs/troubleshooting.md#a-rollout-is-stuck-or-fails

  - name: file descriptors run out
    interval: 1m
    input_series:
      - { series: 'process_open_fds{job="flotilla",instance="n1",region="fra"}', values: 900x150 }
      - { series: 'process_max_fds{job="flotilla",instance="n1",region="fra"}', values: 1000x150 }
    alert_rule_test:
      - eval_time: 10m
        alertname: FlotillaFilesExhausted
        exp_alerts:
          - exp_labels: { severity: warning, job: flotilla, instance: n1, region: fra }
            exp_annotations:
              summary: n1 is using 90% of its file descriptor limit
              runbook: docs/production.md#kernel-settings-sysctl

  - name: an alarm on one node is an alert for its region
    interval: 15s
    input_series:
      - { series: 'flotilla_cluster_alarms{instance="n1",region="fra"}', values: 0x20 }
      - { series: 'flotilla_cluster_alarms{instance="n2",region="fra"}', values: 0x8 1x12 }
    alert_rule_test:
      - { eval_time: 2m, alertname: FlotillaClusterAlarm, exp_alerts: [] }
      - eval_time: 4m
        alertname: FlotillaClusterAlarm
        exp_alerts:
          - exp_labels: { severity: critical, region: fra }
            exp_annotations:
              summary: replicas in region fra have diverged, or a node has set aside changes that the cluster lacks
              runbook: docs/backup.md#alarms

  - name: every problem is an alert of its severity, and a drained node that is switched off is none
    interval: 15s
    input_series:
      - { series: 'flotilla_fleet_problems{instance="n1",region="fra",kind="target_down",severity="critical"}', values: 2x20 }
      - { series: 'flotilla_fleet_problems{instance="n1",region="fra",kind="app_maintenance",severity="info"}', values: 1x20 }
      - { series: 'flotilla_fleet_problems{instance="n1",region="fra",kind="node_disk",severity="warning"}', values: 1x20 }
      - { series: 'flotilla_fleet_nodes{instance="a1",region="ams",state="drained"}', values: 1x20 }
      - { series: 'up{job="flotilla",instance="a3",region="ams"}', values: 0x20 }
    alert_rule_test:
      - { eval_time: 3m, alertname: FlotillaNodeDown, exp_alerts: [] }
      - eval_time: 3m
        alertname: FlotillaFleetProblem
        exp_alerts:
          - exp_labels: { severity: critical, region: fra, kind: target_down }
            exp_annotations:
              summary: "region fra has 2 problems of kind target_down: see `flotilla status`"
              runbook: docs/health.md#problems
          - exp_labels: { severity: warning, region: fra, kind: node_disk }
            exp_annotations:
              summary: "region fra has 1 problems of kind node_disk: see `flotilla status`"
              runbook: docs/health.md#problems
