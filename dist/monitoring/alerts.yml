# Prometheus alert rules for kvd. Add this file to `rule_files` in prometheus.yml.
#
# Scrape every server. Use one job for each cluster, with a name that contains "kvd". Under the Helm chart, the job is
# NAMESPACE/NAME.
# The latency thresholds suit a local network with SSDs. Adjust them to your own objectives.
groups:
  - name: kvd-server
    rules:
      - alert: KvdDown
        expr: up{job=~"(.*/)?[^/]*kvd[^/]*"} == 0 or up == 0 and on (job) last_over_time(kvd_uptime_seconds[1d])
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Prometheus cannot scrape {{ $labels.instance }}
          description: Run `kvd status` on the machine. If the server is running, check the network, the token and the certificate.

      # Service discovery drops the target of a deleted pod, and `up` then has no series that KvdDown could match.
      - alert: KvdTargetsMissing
        expr: >-
          max by (job) (kvd_cluster_members) > count by (job) (up)
          or count by (job) (last_over_time(kvd_uptime_seconds[1h])) unless count by (job) (up)
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Prometheus has no target for some servers of {{ $labels.job }}
          description: Check that all servers are running, and that the job or the PodMonitor selects each of them.

      - alert: KvdRestarting
        expr: resets(kvd_uptime_seconds[30m]) > 2
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} restarted {{ $value }} times in 30 minutes"
          description: Read the server's log, and check whether the kernel killed the process for lack of memory.

      - alert: KvdDiskFailed
        expr: kvd_disk_failed == 1
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} cannot write its journal"
          description: >-
            `kvcli stats --local` shows the error. If the disk is full, free some space. If the disk has failed, export the data, fix the
            disk and restart the server.

      # A full store accepts a write now and then, so the rule bridges gaps of less than a minute.
      - alert: KvdWritesRefused
        expr: max by (job, reason) (max_over_time(kvd_writes_refused{reason!="read-only"}[1m])) == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} refuses writes (reason: {{ $labels.reason }})"
          description: "`kvcli status` shows the cause and the remedy."

      # Restores and mirrors make a store read-only on purpose.
      - alert: KvdReadOnly
        expr: max by (job) (kvd_writes_refused{reason="read-only"}) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} refuses writes, because it is read-only"
          description: "`kvcli access` shows the reason, and `kvcli access read-write` reopens the store."

      # A cache that evicts keys is meant to be full.
      - alert: KvdMemoryNearLimit
        expr: kvd_memory_used_bytes / kvd_memory_limit_bytes > 0.9 unless increase(kvd_evicted_total[1h]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its memory limit"
          description: >-
            At the limit, writes fail unless `memory.policy` allows eviction. Raise `memory.max`, or find the cause with
            `kvcli top --prefixes --db all`.

      - alert: KvdHighErrorRate
        expr: |
          sum by (job, instance) (rate(kvd_request_errors_total[5m]))
            / sum by (job, instance) (rate(kvd_requests_total[5m])) > 0.05
          and sum by (job, instance) (rate(kvd_request_errors_total[5m])) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.instance }} fail"
          description: Check the logs of the clients. Failed conditions count as errors. INFO errorstats lists the Redis errors.

      # Operations with less than one request a second are ignored, because exports and snapshots are slow by nature.
      - alert: KvdHighLatency
        expr: |
          histogram_quantile(0.99, sum by (job, instance, operation, le) (rate(kvd_request_duration_seconds_bucket[5m]))) > 0.1
          and sum by (job, instance, operation) (rate(kvd_request_duration_seconds_count[5m])) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The p99 latency of {{ $labels.operation }} on {{ $labels.instance }} is {{ $value | humanizeDuration }}
          description: Look for the cause with `kvcli slow` and `kvcli top`.

      - alert: KvdSlowFsync
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(kvd_fsync_duration_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The p99 fsync time on {{ $labels.instance }} is {{ $value | humanizeDuration }}
          description: Durable writes wait for the disk. Check its health, and whether other programs use it.

      - alert: KvdAuthenticationFailures
        expr: rate(kvd_auth_failures_total[5m]) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} rejects {{ $value | humanize }} requests a second for a missing or invalid token"
          description: A client may use an expired or revoked token. `kvd token list` shows the tokens.

      - alert: KvdCertificateExpiring
        expr: kvd_certificate_expires_seconds - time() < 14 * 86400
        labels:
          severity: warning
        annotations:
          summary: The TLS certificate of {{ $labels.instance }} expires in less than 14 days
          description: Clients cannot connect after the expiry. Renew the certificate, and run `kvd reload`.

      # The timestamp is 0 until the first backup is complete, so the rule also fires if there has never been one.
      - alert: KvdBackupOverdue
        expr: time() - max by (job) (kvd_backup_last_success_timestamp_seconds) > 2 * max by (job) (kvd_backup_interval_seconds)
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} has no backup from the last two backup intervals"
          description: The leader's log says why the backups fail. `kvcli backup list` shows the existing backups.

  # Every member reports the health of the whole cluster. The rules aggregate by job so that one problem raises one alert.
  - name: kvd-cluster
    rules:
      - alert: KvdNoLeader
        expr: kvd_cluster_has_leader == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has no leader"
          description: The member cannot reach a quorum, and serves only local reads. Check the other members and the network.

      - alert: KvdPartitionsWithoutLeader
        expr: min by (job) (kvd_partitions_without_leader) > 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} has {{ $value }} partitions without a leader"
          description: Requests for the keys of these partitions fail. `kvcli status` shows the nodes that are down.

      # An isolated member reports 0, so the highest value is the view of the quorum.
      - alert: KvdRedundancyLost
        expr: max by (job) (kvd_cluster_tolerated_failures) == 0 and max by (job) (kvd_cluster_members) >= 3
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: One more failure can stop writes to {{ $labels.job }}
          description: Restore or replace the failed member. `kvcli status` names it.

      - alert: KvdDataDiverged
        expr: max by (job, member) (kvd_cluster_alarms{code="diverged"}) > 0
        labels:
          severity: critical
        annotations:
          summary: The data of member {{ $labels.member }} of {{ $labels.job }} differs from the other members' data
          description: Follow the advice of `kvcli status`.

      # New members and replicas raise alarms while they copy data, which can take hours.
      - alert: KvdClusterAlarm
        expr: max by (job, code, member) (kvd_cluster_alarms{code!~"diverged|no-leader|joining|replica-missing"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} has the alarm {{ $labels.code }}{{ with $labels.member }} for member {{ . }}{{ end }}"
          description: Follow the advice of `kvcli status`.

      - alert: KvdCopyingTakesLong
        expr: max by (job, member) (kvd_cluster_alarms{code=~"joining|replica-missing"}) > 0
        for: 6h
        labels:
          severity: warning
        annotations:
          summary: Member {{ $labels.member }} of {{ $labels.job }} has not received all its data in 6 hours
          description: "`kvcli status --wait` shows the progress."

      - alert: KvdFrequentElections
        expr: max by (job) (delta(kvd_cluster_term[10m])) > 3
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} had more than 3 elections in 10 minutes"
          description: Look for packet loss, and for a machine that stalls.

      - alert: KvdClockSkew
        expr: max by (job) (abs(kvd_cluster_clock_ahead_seconds)) > 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The clocks of {{ $labels.job }} differ by {{ $value | humanizeDuration }}
          description: "`kvcli status` names the member. Check its time service."
