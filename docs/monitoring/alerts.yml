# Alerting rules for Prometheus, tested by tests/monitoring/alerts.yml.
#
# They expect one scrape job per cluster, whose name starts with `kvorum` and which scrapes the
# HTTP port of every node.
#
# Each runbook_url points to the manual as the Debian package installs it. "Alerts" in
# docs/how-to/monitoring.md has the command that points them to your own copy.
#
# critical: the cluster is failing or about to; page the on-call engineer.
# warning:  the cluster is working; investigate during business hours.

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
            No node of {{ $labels.job }} is serving writes or linearizable reads. A quorum of voters
            must be running and able to reach each other. `kvorum status` lists the missing ones.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumunavailable

      - alert: KvorumQuorumAtRisk
        expr: |
          sum by (job) (kvorum_ready * kvorum_raft_is_voter)
            == floor(max by (job) (kvorum_ready * kvorum_raft_voters > 2) / 2) + 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Cluster {{ $labels.job }} is one failure away from losing quorum.
          description: >-
            Only {{ $value }} voters are ready, the minimum for a quorum. `kvorum status` lists the
            others. Start or replace them, and restart nothing else until then.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumquorumatrisk

      - alert: KvorumWritesRejected
        expr: max by (job) (kvorum_alarms) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Cluster {{ $labels.job }} is rejecting writes.
          description: >-
            An alarm is active: NOSPACE rejects writes that add data, and CORRUPT rejects all reads and
            writes. `kvorum status` shows the alarm and the member, and `kvorum du` what takes the space.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumwritesrejected

      - alert: KvorumWritesFailing
        expr: |
          sum by (job) (rate(kvorum_writes_failed_total{code=~"insufficient_space|internal|no_space|not_leader|outcome_unknown|overloaded|unavailable"}[5m]))
            / sum by (job) (rate(kvorum_writes_total[5m])) > 0.05
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value | humanizePercentage }} of writes to {{ $labels.job }} are failing."
          description: >-
            The writes were valid, but were not executed or have an unknown outcome.
            `sum by (code) (rate(kvorum_writes_failed_total[5m]))` shows the cause.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumwritesfailing

      - alert: KvorumDataCorrupt
        expr: max by (job, instance) (kvorum_storage_corrupt > 0 or kvorum_hash_mismatch > 0)
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Node {{ $labels.instance }} reports corrupt data in {{ $labels.job }}.
          description: >-
            A node's data is corrupt and can't be repaired automatically, or the members' state hashes
            differ and no majority agrees. `kvorum status` shows the node and what blocks the repair.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumdatacorrupt

      - alert: KvorumSplitBrain
        expr: max by (job) (kvorum_split_brain) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Two clusters serve at the addresses of {{ $labels.job }}.
          description: >-
            Clients may write to both, and the writes to one will have to be discarded. `kvorum status`
            names the clusters.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumsplitbrain

      - alert: KvorumDataRepaired
        expr: time() - (kvorum_last_repair_timestamp_seconds > 0) < 86400
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} of {{ $labels.job }} repaired corrupt data.
          description: >-
            The node detected corruption and was repaired automatically. It may recur: check that
            machine's disk and memory.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumdatarepaired

      - alert: KvorumNodeDown
        expr: up{job=~"kvorum.*"} == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} of {{ $labels.job }} is down.
          description: >-
            The node can't be scraped, and the cluster tolerates fewer failures until it is back. Check
            the end of its log, and replace the node if its disk is lost.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumnodedown

      - alert: KvorumNodeNotReady
        expr: kvorum_ready == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} of {{ $labels.job }} is running but not ready.
          description: >-
            The node is partitioned from the leader, was removed from the cluster, or can't catch up.
            `GET /ready` on the node returns the reason.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumnodenotready

      - alert: KvorumStandbyBehind
        expr: kvorum_replication_lag_seconds > 30 and kvorum_raft_is_voter == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Standby node {{ $labels.instance }} of {{ $labels.job }} is lagging.
          description: >-
            The learner may lack the writes of the last {{ $value | humanizeDuration }}, which a recovery
            from it would lose. Check its disk and its link to the leader.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumstandbybehind

      - alert: KvorumRestarts
        expr: changes(process_start_time_seconds{job=~"kvorum.*"}[30m]) > 2
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} of {{ $labels.job }} restarted {{ $value }} times in 30 minutes.
          description: >-
            The node keeps exiting. Check the last log lines before each start; if they show no cause,
            check for out-of-memory kills.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumrestarts

      - alert: KvorumLeaderChanges
        expr: max by (job) (increase(kvorum_raft_leader_changes_total[15m])) >= 4
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Cluster {{ $labels.job }} has frequent leader changes.
          description: >-
            {{ $value | humanize }} leader changes in 15 minutes. Writes stall during each election.
            Common causes are slow disks, a slow or lossy network, and overloaded machines.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumleaderchanges

      - alert: KvorumDiskStalled
        # The latency histogram counts an fsync only once it has returned.
        expr: kvorum_raft_log_fsync_age_seconds >= 10
        labels:
          severity: warning
        annotations:
          summary: The disk of node {{ $labels.instance }} of {{ $labels.job }} has stalled.
          description: >-
            An fsync of the Raft log has been running for {{ $value | humanizeDuration }}. The node
            acknowledges no writes until it returns.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumdiskstalled

      - alert: KvorumSlowDisk
        expr: |
          histogram_quantile(0.99, sum by (job, instance, le) (rate(kvorum_raft_log_fsync_duration_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The disk of node {{ $labels.instance }} of {{ $labels.job }} is slow.
          description: >-
            The p99 fsync latency of the Raft log is {{ $value | humanizeDuration }}. Every write waits
            for an fsync on a quorum, and a slow leader can lose its leadership. Look for other
            processes writing to the same disk.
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
            The p99 write latency is {{ $value | humanizeDuration }}. The dashboard breaks it down into
            log fsync, peer round trips and apply.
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
            The p99 round-trip time from {{ $labels.instance }} to node {{ $labels.peer }} is
            {{ $value | humanizeDuration }}. If the nodes are far apart by design, raise this threshold.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumslownetwork

      - alert: KvorumDiskNearlyFull
        expr: |
          kvorum_disk_free_bytes < 2 * kvorum_disk_reserve_bytes
          or kvorum_raft_log_disk_free_bytes < 2 * kvorum_raft_log_disk_reserve_bytes
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: The disk of node {{ $labels.instance }} of {{ $labels.job }} is nearly full.
          description: >-
            Free space is below twice the disk reserve. At the reserve, the cluster loses a spare voter,
            or rejects writes that add data. `kvorum status` says which, and how much of the disk is Kvorum's.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumdisknearlyfull

      - alert: KvorumDiskFillingUp
        expr: predict_linear(kvorum_disk_free_bytes[6h], 86400) < kvorum_disk_reserve_bytes
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: The disk of node {{ $labels.instance }} of {{ $labels.job }} is filling up.
          description: >-
            At this rate, free space reaches the disk reserve within a day. Compact old revisions, keep less
            history (auto_compaction_retention), delete keys or other files, or enlarge the disk.
            `kvorum du` shows what takes the space.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumdiskfillingup

      - alert: KvorumLogRetentionExceeded
        expr: sum by (job) (increase(kvorum_raft_log_retention_exceeded_total[15m])) > 0
        labels:
          severity: warning
        annotations:
          summary: The Raft log of {{ $labels.job }} no longer waits for a learner or the archive.
          description: The leader has purged entries that were still needed. Its log says by whom.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumlogretentionexceeded

      - alert: KvorumLeaseExpiryDelayed
        expr: sum by (job) (increase(kvorum_lease_expiry_delays_total[15m])) > 0
        labels:
          severity: warning
        annotations:
          summary: Lease expiry in {{ $labels.job }} is waiting for disk space.
          description: The keys of expired leases are deleted late, so locks may stay held. Free some space.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumleaseexpirydelayed

      - alert: KvorumConnectionsRejected
        expr: increase(kvorum_connections_rejected_total[5m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} of {{ $labels.job }} is rejecting connections.
          description: >-
            Clients have used all connections that the node's memory and file descriptor limit allow. Find
            the client that leaks connections, or raise the lower of the two limits.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumconnectionsrejected

      - alert: KvorumOverloaded
        expr: |
          sum by (job, instance, class, reason) (rate(kvorum_requests_rejected_total{reason!~"rate|user_inflight|streams|exports"}[5m])) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} of {{ $labels.job }} is overloaded and is rejecting {{ $labels.class }}.
          description: >-
            The node is shedding load; the reason is {{ $labels.reason }}. "fair_share" means that one
            caller dominates, and the errors name it; "deadline", that writes arrive faster than they
            complete; "concurrency", that there are too many callers. The operations guide lists all
            reasons under "Overload".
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
            {{ $value | humanizeDuration }}, after which TLS connections to the node will fail. Replace
            the file; the node reloads it without a restart.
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
            the changed nodes one at a time. `kvorum status` explains the risk.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumconfigmismatch

      - alert: KvorumBackupNeedsAttention
        # A node that is cut off from the leader knows nothing about the archive, and has its own alert.
        expr: max by (job) (kvorum_backup_needs_attention unless on (job, instance) kvorum_raft_has_leader == 0) > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: The archive of {{ $labels.job }} needs attention.
          description: >-
            Archiving has stopped or lags, or the archive is damaged or unverified, so a restore may
            lack writes. `kvorum backup status` shows the cause and the fix.
          runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumbackupneedsattention
