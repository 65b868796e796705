# Unit tests for alerts.yml: promtool test rules alerts.test.yml
#
# Each test has a series that must fire and similar series that must not.
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: a server that stays down fires, but a short restart or another job does not
    interval: 1m
    input_series:
      - { series: 'up{job="kvd-prod", instance="a"}', values: 1 0x5 }
      - { series: 'up{job="kvd-prod", instance="b"}', values: 1 1 1 0 1 }
      - { series: 'up{job="node", instance="a"}', values: 0x5 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="KvdDown", alertstate="firing"})
        eval_time: 3m
        exp_samples: [{ labels: '{instance="a"}', value: 1 }]

  - name: a server of the Helm chart that is down fires, whatever the name of its release
    interval: 1m
    input_series:
      - { series: 'up{job="shop/kvd", instance="a"}', values: 0x5 }
      - { series: 'up{job="shop/cache", instance="b"}', values: 1 0x5 }
      - { series: 'kvd_uptime_seconds{job="shop/cache", instance="b"}', values: 60 stale }
      - { series: 'up{job="kvd/node", instance="c"}', values: 0x5 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="KvdDown", alertstate="firing"})
        eval_time: 3m
        exp_samples: [{ labels: '{instance="a"}', value: 1 }, { labels: '{instance="b"}', value: 1 }]

  - name: a vanished server or member fires, but a complete cluster does not
    interval: 1m
    input_series:
      - { series: 'up{job="shop/gone", instance="a"}', values: 1 stale }
      - { series: 'kvd_uptime_seconds{job="shop/gone", instance="a"}', values: 60 stale }
      - { series: 'up{job="shop/short", instance="a"}', values: 1x9 }
      - { series: 'kvd_cluster_members{job="shop/short", instance="a"}', values: 3x9 }
      - { series: 'up{job="shop/whole", instance="a"}', values: 1x9 }
      - { series: 'kvd_uptime_seconds{job="shop/whole", instance="a"}', values: 0+60x9 }
      - { series: 'kvd_cluster_members{job="shop/whole", instance="a"}', values: 1x9 }
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="KvdTargetsMissing", alertstate="firing"})
        eval_time: 8m
        exp_samples: [{ labels: '{job="shop/gone"}', value: 1 }, { labels: '{job="shop/short"}', value: 1 }]

  - name: repeated restarts fire, but one restart does not
    interval: 1m
    input_series:
      - { series: 'kvd_uptime_seconds{instance="a"}', values: 90 30 90 30 90 30 }
      - { series: 'kvd_uptime_seconds{instance="b"}', values: 90 30+60x4 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="KvdRestarting", alertstate="firing"})
        eval_time: 5m
        exp_samples: [{ labels: '{instance="a"}', value: 1 }]

  - name: a failed journal fires at once
    interval: 1m
    input_series:
      - { series: 'kvd_disk_failed{instance="a"}', values: 0 1 }
      - { series: 'kvd_disk_failed{instance="b"}', values: 0 0 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="KvdDiskFailed", alertstate="firing"})
        eval_time: 1m
        exp_samples: [{ labels: '{instance="a"}', value: 1 }]

  - name: refused writes fire with their reason, but an election does not, and the read-only mode only warns
    interval: 30s
    input_series:
      - { series: 'kvd_writes_refused{job="kvd", instance="a", reason="memory"}', values: 1x9 0 1 1 }
      - { series: 'kvd_writes_refused{job="kvd", instance="a", reason="disk"}', values: 0x12 }
      - { series: 'kvd_writes_refused{job="kvd", instance="a", reason="no-quorum"}', values: 0x9 1 0 0 }
      - { series: 'kvd_writes_refused{job="kvd", instance="a", reason="read-only"}', values: 0x12 }
      - { series: 'kvd_writes_refused{job="kvd-old", instance="b", reason="read-only"}', values: 1x12 }
    promql_expr_test:
      - expr: count by (reason) (ALERTS{alertname="KvdWritesRefused", alertstate="firing"})
        eval_time: 6m
        exp_samples: [{ labels: '{reason="memory"}', value: 1 }]
      - expr: count by (job) (ALERTS{alertname="KvdReadOnly", alertstate="firing"})
        eval_time: 6m
        exp_samples: [{ labels: '{job="kvd-old"}', value: 1 }]

  - name: a nearly full store fires, but a cache that evicts, a half-full store and a store without a limit do not
    interval: 1m
    input_series:
      - { series: 'kvd_memory_used_bytes{instance="a"}', values: 95x10 }
      - { series: 'kvd_memory_limit_bytes{instance="a"}', values: 100x10 }
      - { series: 'kvd_evicted_total{instance="a"}', values: 0x10 }
      - { series: 'kvd_memory_used_bytes{instance="cache"}', values: 99x10 }
      - { series: 'kvd_memory_limit_bytes{instance="cache"}', values: 100x10 }
      - { series: 'kvd_evicted_total{instance="cache"}', values: 0+5x10 }
      - { series: 'kvd_memory_used_bytes{instance="half"}', values: 50x10 }
      - { series: 'kvd_memory_limit_bytes{instance="half"}', values: 100x10 }
      - { series: 'kvd_memory_used_bytes{instance="unlimited"}', values: 95x10 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="KvdMemoryNearLimit", alertstate="firing"})
        eval_time: 10m
        exp_samples: [{ labels: '{instance="a"}', value: 1 }]

  - name: 10% errors fire, but 2% errors or a few errors on an idle server do not
    interval: 1m
    input_series:
      - { series: 'kvd_request_errors_total{instance="a"}', values: 0+600x20 }
      - { series: 'kvd_requests_total{instance="a", operation="get"}', values: 0+6000x20 }
      - { series: 'kvd_request_errors_total{instance="b"}', values: 0+120x20 }
      - { series: 'kvd_requests_total{instance="b", operation="get"}', values: 0+6000x20 }
      - { series: 'kvd_request_errors_total{instance="idle"}', values: 0+1x20 }
      - { series: 'kvd_requests_total{instance="idle", operation="get"}', values: 0+2x20 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="KvdHighErrorRate", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{ labels: '{instance="a"}', value: 1 }]

  - name: a frequent slow operation fires, but a fast or rare operation does not
    interval: 1m
    input_series:
      - { series: 'kvd_request_duration_seconds_bucket{operation="set", le="0.1"}', values: 0+500x20 }
      - { series: 'kvd_request_duration_seconds_bucket{operation="set", le="1"}', values: 0+600x20 }
      - { series: 'kvd_request_duration_seconds_bucket{operation="set", le="+Inf"}', values: 0+600x20 }
      - { series: 'kvd_request_duration_seconds_count{operation="set"}', values: 0+600x20 }
      - { series: 'kvd_request_duration_seconds_bucket{operation="get", le="0.1"}', values: 0+600x20 }
      - { series: 'kvd_request_duration_seconds_bucket{operation="get", le="+Inf"}', values: 0+600x20 }
      - { series: 'kvd_request_duration_seconds_count{operation="get"}', values: 0+600x20 }
      - { series: 'kvd_request_duration_seconds_bucket{operation="save", le="1"}', values: 0x20 }
      - { series: 'kvd_request_duration_seconds_bucket{operation="save", le="+Inf"}', values: 0+1x20 }
      - { series: 'kvd_request_duration_seconds_count{operation="save"}', values: 0+1x20 }
    promql_expr_test:
      - expr: count by (operation) (ALERTS{alertname="KvdHighLatency", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{ labels: '{operation="set"}', value: 1 }]

  - name: a slow disk fires
    interval: 1m
    input_series:
      - { series: 'kvd_fsync_duration_seconds_bucket{instance="a", le="0.5"}', values: 0+50x20 }
      - { series: 'kvd_fsync_duration_seconds_bucket{instance="a", le="1"}', values: 0+60x20 }
      - { series: 'kvd_fsync_duration_seconds_bucket{instance="a", le="+Inf"}', values: 0+60x20 }
      - { series: 'kvd_fsync_duration_seconds_bucket{instance="b", le="0.5"}', values: 0+60x20 }
      - { series: 'kvd_fsync_duration_seconds_bucket{instance="b", le="+Inf"}', values: 0+60x20 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="KvdSlowFsync", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{ labels: '{instance="a"}', value: 1 }]

  - name: constant authentication failures fire, but occasional failures do not
    interval: 1m
    input_series:
      - { series: 'kvd_auth_failures_total{instance="a"}', values: 0+120x20 }
      - { series: 'kvd_auth_failures_total{instance="b"}', values: 0+5x20 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="KvdAuthenticationFailures", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{ labels: '{instance="a"}', value: 1 }]

  - name: a certificate with 13 days left fires, but a certificate with 15 days left does not
    interval: 1m
    input_series:
      - { series: 'kvd_certificate_expires_seconds{instance="a"}', values: 1123200x1 }
      - { series: 'kvd_certificate_expires_seconds{instance="b"}', values: 1296000x1 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="KvdCertificateExpiring", alertstate="firing"})
        eval_time: 1m
        exp_samples: [{ labels: '{instance="a"}', value: 1 }]

  - name: an old or missing backup fires, but a recent backup that only one member knows does not
    interval: 1m
    input_series:
      - { series: 'kvd_backup_last_success_timestamp_seconds{job="kvd-old"}', values: 600x60 }
      - { series: 'kvd_backup_last_success_timestamp_seconds{job="kvd-never"}', values: 0x60 }
      - { series: 'kvd_backup_last_success_timestamp_seconds{job="kvd-ok", instance="a"}', values: 0+60x60 }
      - { series: 'kvd_backup_last_success_timestamp_seconds{job="kvd-ok", instance="b"}', values: 0x60 }
      - { series: 'kvd_backup_interval_seconds{job="kvd-old"}', values: 600x60 }
      - { series: 'kvd_backup_interval_seconds{job="kvd-never"}', values: 600x60 }
      - { series: 'kvd_backup_interval_seconds{job="kvd-ok", instance="a"}', values: 600x60 }
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="KvdBackupOverdue", alertstate="firing"})
        eval_time: 50m
        exp_samples: [{ labels: '{job="kvd-old"}', value: 1 }, { labels: '{job="kvd-never"}', value: 1 }]

  - name: a lasting lack of a leader fires, but an election does not
    interval: 1m
    input_series:
      - { series: 'kvd_cluster_has_leader{instance="a"}', values: 1 0 0 }
      - { series: 'kvd_cluster_has_leader{instance="b"}', values: 1 1 0 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="KvdNoLeader", alertstate="firing"})
        eval_time: 2m
        exp_samples: [{ labels: '{instance="a"}', value: 1 }]

  - name: partitions without a leader fire, but not if only an isolated node reports them
    interval: 1m
    input_series:
      - { series: 'kvd_partitions_without_leader{job="kvd-a", instance="1"}', values: 2x2 }
      - { series: 'kvd_partitions_without_leader{job="kvd-b", instance="1"}', values: 64x2 }
      - { series: 'kvd_partitions_without_leader{job="kvd-b", instance="2"}', values: 0x2 }
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="KvdPartitionsWithoutLeader", alertstate="firing"})
        eval_time: 2m
        exp_samples: [{ labels: '{job="kvd-a"}', value: 1 }]

  - name: lost redundancy fires once per cluster, but not for a single member or for one isolated member of five
    interval: 1m
    input_series:
      - { series: 'kvd_cluster_tolerated_failures{job="kvd-3", instance="1"}', values: 1 0x3 }
      - { series: 'kvd_cluster_tolerated_failures{job="kvd-3", instance="2"}', values: 1 0x3 }
      - { series: 'kvd_cluster_members{job="kvd-3", instance="1"}', values: 3x4 }
      - { series: 'kvd_cluster_tolerated_failures{job="kvd-1", instance="1"}', values: 0x4 }
      - { series: 'kvd_cluster_members{job="kvd-1", instance="1"}', values: 1x4 }
      - { series: 'kvd_cluster_tolerated_failures{job="kvd-5", instance="1"}', values: 0x4 }
      - { series: 'kvd_cluster_tolerated_failures{job="kvd-5", instance="2"}', values: 1x4 }
      - { series: 'kvd_cluster_members{job="kvd-5", instance="1"}', values: 5x4 }
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="KvdRedundancyLost", alertstate="firing"})
        eval_time: 3m
        exp_samples: [{ labels: '{job="kvd-3"}', value: 1 }]

  - name: each cluster alarm raises one alert, after the delay that suits its code
    interval: 1m
    input_series:
      - { series: 'kvd_cluster_alarms{job="kvd", instance="1", code="diverged", member="1"}', values: 1x370 }
      - { series: 'kvd_cluster_alarms{job="kvd", instance="1", code="behind", member="2"}', values: 1x370 }
      - { series: 'kvd_cluster_alarms{job="kvd", instance="2", code="behind", member="2"}', values: 1x370 }
      - { series: 'kvd_cluster_alarms{job="kvd", instance="1", code="joining", member="3"}', values: 1x370 }
    alert_rule_test:
      - alertname: KvdClusterAlarm
        eval_time: 6m
        exp_alerts:
          - exp_labels: { job: kvd, code: behind, member: "2", severity: warning }
            exp_annotations:
              summary: kvd has the alarm behind for member 2
              description: Follow the advice of `kvcli status`.
    promql_expr_test:
      - expr: count by (member) (ALERTS{alertname="KvdDataDiverged", alertstate="firing"})
        eval_time: 0m
        exp_samples: [{ labels: '{member="1"}', value: 1 }]
      - expr: count(ALERTS{alertname="KvdClusterAlarm", alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: count(ALERTS{alertname="KvdCopyingTakesLong", alertstate="firing"})
        eval_time: 5h
        exp_samples: []
      - expr: count by (member) (ALERTS{alertname="KvdCopyingTakesLong", alertstate="firing"})
        eval_time: 6h5m
        exp_samples: [{ labels: '{member="3"}', value: 1 }]

  - name: frequent elections fire, but one election does not
    interval: 1m
    input_series:
      - { series: 'kvd_cluster_term{job="kvd-a"}', values: 1+1x10 }
      - { series: 'kvd_cluster_term{job="kvd-b"}', values: 1x4 2x5 }
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="KvdFrequentElections", alertstate="firing"})
        eval_time: 10m
        exp_samples: [{ labels: '{job="kvd-a"}', value: 1 }]

  - name: a clock that is seconds behind fires
    interval: 1m
    input_series:
      - { series: 'kvd_cluster_clock_ahead_seconds{job="kvd-a", member="2"}', values: -3x6 }
      - { series: 'kvd_cluster_clock_ahead_seconds{job="kvd-b", member="2"}', values: 0.2x6 }
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="KvdClockSkew", alertstate="firing"})
        eval_time: 6m
        exp_samples: [{ labels: '{job="kvd-a"}', value: 1 }]
