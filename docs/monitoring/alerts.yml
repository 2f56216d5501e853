# Alerting rules for Prometheus, tested by tests/monitoring/alerts.yml.
#
# They expect one scrape job for each cluster, with a name that begins with `kvorum`, which reads
# the HTTP port of every node.
#
# Each runbook_url points to the manual as the Debian package installs it. "Alerts" in
# docs/how-to/monitoring.md has the command that points them to your own copy.
#
# critical: the cluster is not doing its work, or soon won't be; wake somebody up.
# warning:  it is working, and somebody should take a look during the day.

groups:
  - name: kvorum
    rules:
      - alert: KvorumUnavailable
        expr: |
          (sum by (job) (kvorum_ready) or 0 * count by (job) (up{job=~"kvorum.*"})) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Cluster {{ $labels.job }} is unavailable.
          description: >-
            No node of {{ $labels.job }} answers writes or linearizable reads. A majority of the voters
            must be running and able to reach each other: `kvorum status` names the missing ones.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumunavailable

      - alert: KvorumQuorumAtRisk
        expr: |
          sum by (job) (kvorum_ready * kvorum_raft_is_voter)
            == floor(max by (job) (kvorum_ready * kvorum_raft_voters > 2) / 2) + 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: The next failure stops cluster {{ $labels.job }}.
          description: >-
            Only {{ $value }} voters are ready, which is just a majority. `kvorum status` names the
            others: start or replace them, and restart nothing else until then.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumquorumatrisk

      - alert: KvorumWritesRejected
        expr: max by (job) (kvorum_alarms) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Cluster {{ $labels.job }} refuses writes.
          description: >-
            An alarm is raised: NOSPACE refuses writes that add data, and CORRUPT refuses all reads and
            writes. `kvorum status` names the alarm and the member.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumwritesrejected

      - alert: KvorumWritesFailing
        expr: |
          sum by (job) (rate(kvorum_writes_failed_total{code=~"internal|no_space|not_leader|outcome_unknown|overloaded|unavailable"}[5m]))
            / sum by (job) (rate(kvorum_writes_total[5m])) > 0.05
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value | humanizePercentage }} of the writes to {{ $labels.job }} fail."
          description: >-
            The writes were valid, but the cluster did not carry them out or does not know whether it
            did. `sum by (code) (rate(kvorum_writes_failed_total[5m]))` says why.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumwritesfailing

      - alert: KvorumDataCorrupt
        expr: max by (job, instance) (kvorum_storage_corrupt > 0 or kvorum_hash_mismatch > 0)
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Node {{ $labels.instance }} reports damaged data in {{ $labels.job }}.
          description: >-
            A node's data is damaged and can't be repaired automatically, or members hold different data
            and no majority says which is right. `kvorum status` names the node and the obstacle.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumdatacorrupt

      - alert: KvorumDataRepaired
        expr: time() - (kvorum_last_repair_timestamp_seconds > 0) < 86400
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} of {{ $labels.job }} had damaged data.
          description: >-
            It found the damage itself and has been repaired. The next time may be worse: check the disk
            and the memory of that machine.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumdatarepaired

      - alert: KvorumNodeDown
        expr: up{job=~"kvorum.*"} == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} of {{ $labels.job }} is down.
          description: >-
            It can't be scraped. The cluster survives fewer failures until it is back. Read the end of
            its log, and replace it if its disk is lost.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumnodedown

      - alert: KvorumNodeNotReady
        expr: kvorum_ready == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} of {{ $labels.job }} is running but not ready.
          description: >-
            It is cut off from the leader, was removed from the cluster, or can't catch up. `GET /ready`
            on the node says which.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumnodenotready

      - alert: KvorumRestarts
        expr: changes(process_start_time_seconds{job=~"kvorum.*"}[30m]) > 2
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} of {{ $labels.job }} started {{ $value }} times in half an hour.
          description: >-
            Something keeps stopping it. The last lines of its log before each start say what; if there
            are none, check whether the system ran out of memory.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumrestarts

      - alert: KvorumLeaderChanges
        expr: max by (job) (increase(kvorum_raft_leader_changes_total[15m])) >= 4
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The leader of {{ $labels.job }} changes often.
          description: >-
            {{ $value | humanize }} leaders in 15 minutes. Writes wait during each election. Slow disks,
            a slow or lossy network and busy machines all make a leader look dead.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumleaderchanges

      - alert: KvorumSlowDisk
        expr: |
          histogram_quantile(0.99, sum by (job, instance, le) (rate(kvorum_raft_log_fsync_duration_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The disk of node {{ $labels.instance }} of {{ $labels.job }} is slow.
          description: >-
            One log sync in a hundred takes longer than {{ $value | humanizeDuration }}. Every write
            waits for syncs on a majority, and a slow leader loses its leadership. Look for other
            programs that write to the same disk.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumslowdisk

      - alert: KvorumSlowWrites
        expr: |
          histogram_quantile(0.99, sum by (job, le) (rate(kvorum_write_duration_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Writes to {{ $labels.job }} are slow.
          description: >-
            One write in a hundred takes longer than {{ $value | humanizeDuration }}. The dashboard
            shows where the time goes: log syncs, round trips between nodes, or applying.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumslowwrites

      - alert: KvorumSlowNetwork
        expr: |
          histogram_quantile(0.99, sum by (job, instance, peer, le) (rate(kvorum_peer_round_trip_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The network between nodes of {{ $labels.job }} is slow.
          description: >-
            One heartbeat in a hundred from {{ $labels.instance }} to node {{ $labels.peer }} takes
            longer than {{ $value | humanizeDuration }}. If they are far apart on purpose, raise the
            heartbeat interval, the election timeouts and this limit.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumslownetwork

      - alert: KvorumDiskNearlyFull
        expr: kvorum_disk_free_bytes < 2 * kvorum_disk_reserve_bytes
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: The disk of node {{ $labels.instance }} of {{ $labels.job }} is nearly full.
          description: >-
            Less than twice its reserve is free. Once only the reserve is left, the cluster refuses
            writes that add data. Delete and compact, or enlarge the disk.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumdisknearlyfull

      - alert: KvorumDiskFillingUp
        expr: predict_linear(kvorum_disk_free_bytes[6h], 86400) < kvorum_disk_reserve_bytes
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: The disk of node {{ $labels.instance }} of {{ $labels.job }} is filling up.
          description: >-
            At this rate it reaches its reserve within a day, and the cluster then refuses writes that
            add data. Compact old revisions, keep less history (auto_compaction_retention), delete keys,
            or enlarge the disk. All nodes hold the same data.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumdiskfillingup

      - alert: KvorumConnectionsRejected
        expr: increase(kvorum_connections_rejected_total[5m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} of {{ $labels.job }} refuses connections.
          description: >-
            Clients have used up the connections that the limit on open files allows. Raise `ulimit -n`,
            or find the clients that open connections and do not use them.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumconnectionsrejected

      - alert: KvorumOverloaded
        expr: |
          sum by (job, instance, class, reason) (rate(kvorum_requests_rejected_total{reason!~"rate|user_inflight|streams|exports"}[5m])) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} of {{ $labels.job }} is overloaded and refuses {{ $labels.class }}.
          description: >-
            Some calls are refused so that others are served; the reason is {{ $labels.reason }}. With
            "fair_share", one caller asks for most, and the refusals name it; with "deadline", writes arrive
            faster than they are answered; with "concurrency", there are very many callers. The manual lists
            all of them under "Overload".
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumoverloaded

      - alert: KvorumCertificateExpiring
        expr: min by (job, instance, listener, kind) (kvorum_tls_certificate_expiry_seconds) < 14 * 86400
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: A certificate on node {{ $labels.instance }} of {{ $labels.job }} expires soon.
          description: >-
            The {{ $labels.kind }} certificate for {{ $labels.listener }} expires in
            {{ $value | humanizeDuration }}, and nobody connects to the node after that. Replace the
            file: the node picks it up without a restart.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumcertificateexpiring

      - alert: KvorumConfigMismatch
        expr: max by (job, setting, values) (kvorum_config_mismatch) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The nodes of {{ $labels.job }} differ in {{ $labels.setting }}.
          description: >-
            {{ $labels.setting }} is {{ $labels.values }}. Set the same value on all nodes, and restart
            the changed nodes one at a time. `kvorum status` says what is at risk.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumconfigmismatch

      - alert: KvorumBackupStopped
        expr: max by (job) (kvorum_backup_stopped) > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: Continuous backup of {{ $labels.job }} has stopped.
          description: >-
            The leader has no archive_url or cannot write to the archive, so new writes are not backed up.
            `kvorum backup status` names the node and the cause.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumbackupstopped

      - alert: KvorumBackupLate
        expr: min by (job) (kvorum_backup_lag_seconds) > 300
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The archive of {{ $labels.job }} is late.
          description: >-
            The writes of the last {{ $value | humanizeDuration }} are not archived yet, and would be
            lost with the cluster. `kvorum backup status` says why, and what to do.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumbackuplate

      - alert: KvorumBackupNeedsAttention
        expr: max by (job) (kvorum_backup_needs_attention) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Something is wrong with the archive of {{ $labels.job }}.
          description: >-
            The target doesn't work as it should, or another cluster with the same id archives there.
            This won't clear by itself. `kvorum backup status` says what to do.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumbackupneedsattention

      - alert: KvorumBackupUnverified
        expr: |
          (max by (job) (kvorum_backup_last_test_restore_failed) > 0)
            or (time() - max by (job) (kvorum_backup_last_test_restore_timestamp_seconds) > 2 * 86400)
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: The archive of {{ $labels.job }} is not proven.
          description: >-
            The last test restore failed, or there has been none for two days, so the archive may be
            useless. `kvorum backup status` says which. Take backups with `kvorum backup create` until
            it is fixed.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumbackupunverified
