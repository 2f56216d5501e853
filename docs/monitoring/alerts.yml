# Alerting rules for Prometheus. What each means and what to do first is in
# docs/monitoring.md, "Alerts"; they are tested by tests/monitoring/alerts.yml.
#
# They expect the HTTP port of every node to be scraped, by one job for each cluster whose
# name begins with `kvorum`.
#
# critical: the cluster does not do its work, or soon will not; wake somebody up.
# warning:  it does, and somebody should look at it during the day.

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
          summary: Cluster {{ $labels.job }} does not serve.
          description: >-
            No node of {{ $labels.job }} answers writes or linearizable reads. A majority of the
            voters must run and reach each other: `kvorum status` names those that are missing.

      - alert: KvorumWritesRefused
        expr: max by (job) (kvorum_alarms) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Cluster {{ $labels.job }} refuses writes.
          description: >-
            An alarm is raised: NOSPACE refuses what adds data, CORRUPT every read and write.
            `kvorum status` names it and the member.

      - alert: KvorumWritesFail
        expr: |
          sum by (job) (rate(kvorum_writes_failed_total{code=~"internal|no_space|not_leader|outcome_unknown|overloaded|unavailable"}[5m]))
            / sum by (job) (rate(kvorum_writes_total[5m])) > 0.05
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value | humanizePercentage }} of the writes to {{ $labels.job }} fail."
          description: >-
            The writes were in order, and the cluster did not carry them out or does not know
            whether it did. `sum by (code) (rate(kvorum_writes_failed_total[5m]))` says why.

      - alert: KvorumDataDamaged
        expr: max by (job, instance) (kvorum_data_damaged > 0 or kvorum_data_differs > 0)
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Data of {{ $labels.job }} is damaged, by the word of node {{ $labels.instance }}.
          description: >-
            A node's data is damaged and is not sent anew by itself, or members hold different data and
            no majority says which is right. `kvorum status` names the node and what is in the way.

      - alert: KvorumDataRebuilt
        expr: time() - (kvorum_data_rebuilt_timestamp_seconds > 0) < 86400
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} of {{ $labels.job }} had damaged data.
          description: >-
            It found that itself, and the others have sent it everything anew. The next time may be
            worse: look at the disk and the memory of that machine.

      - alert: KvorumNodeDown
        expr: up{job=~"kvorum.*"} == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} of {{ $labels.job }} is down.
          description: >-
            It can't be scraped. The cluster stands fewer failures until it is back. Look at the
            end of its log; replace it if its disk is lost.

      - alert: KvorumNodeNotReady
        expr: kvorum_ready == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} of {{ $labels.job }} runs and does not serve.
          description: >-
            It is cut off from the leader, was removed from the cluster, or does not catch up.
            `GET /ready` of the node says which.

      - alert: KvorumRestarts
        expr: changes(process_start_time_seconds{job=~"kvorum.*"}[30m]) > 2
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} of {{ $labels.job }} started {{ $value }} times in half an hour.
          description: >-
            Something ends it again and again. The last lines of its log before each start say
            what; without any, look whether the system ran out of memory.

      - alert: KvorumLeaderChanges
        expr: max by (job) (increase(kvorum_raft_leader_changes_total[15m])) >= 4
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The leader of {{ $labels.job }} changes often.
          description: >-
            {{ $value | humanize }} leaders in 15 minutes. Writes wait during each election. Slow
            disks, a slow or lossy network and busy machines make leaders look lost.

      - alert: KvorumSlowDisk
        expr: |
          histogram_quantile(0.99, sum by (job, instance, le) (rate(kvorum_log_sync_duration_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The disk of node {{ $labels.instance }} of {{ $labels.job }} is slow.
          description: >-
            One sync of the log in a hundred takes longer than {{ $value | humanizeDuration }}.
            Every write waits for syncs on a majority, and a slow leader loses its leadership.
            Look for others that write to the same disk.

      - alert: KvorumSlowWrites
        expr: |
          histogram_quantile(0.99, sum by (job, le) (rate(kvorum_write_duration_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Writes to {{ $labels.job }} are slow.
          description: >-
            One write in a hundred takes longer than {{ $value | humanizeDuration }}. The syncs
            of the log, the round trips between nodes and the time to apply say which part does.

      - alert: KvorumSlowNetwork
        expr: |
          histogram_quantile(0.99, sum by (job, instance, peer, le) (rate(kvorum_peer_round_trip_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The way between nodes of {{ $labels.job }} is slow.
          description: >-
            One heartbeat in a hundred from {{ $labels.instance }} to node {{ $labels.peer }}
            takes longer than {{ $value | humanizeDuration }}. If they are far apart on purpose,
            raise the times for heartbeats and elections, and this limit.

      - alert: KvorumDiskFills
        expr: |
          (predict_linear(kvorum_disk_free_bytes[6h], 86400) < kvorum_disk_reserve_bytes)
            or (kvorum_disk_free_bytes < 2 * kvorum_disk_reserve_bytes)
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: The disk of node {{ $labels.instance }} of {{ $labels.job }} is filling up.
          description: >-
            Within a day, or with little more than there is now, its reserve will be touched, and the
            cluster refuses what adds data. Compact old revisions, keep less history
            (auto_compaction_retention), delete, or give the node a larger disk. All nodes hold the same
            data.

      - alert: KvorumConnectionsRefused
        expr: increase(kvorum_connections_refused_total[5m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} of {{ $labels.job }} refuses connections.
          description: >-
            Clients have taken all places that the limit on open files leaves. Raise `ulimit -n`, or
            find the clients that open connections and do not use them.

      - alert: KvorumOverloaded
        expr: |
          sum by (job, instance, calls, reason) (rate(kvorum_calls_refused_total{reason!~"rate|user|streams|exports"}[5m])) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} of {{ $labels.job }} is overloaded and refuses {{ $labels.calls }}.
          description: >-
            Some calls are refused so that others are served; the reason is {{ $labels.reason }}. With
            "share", one caller asks for most, and the refusals name it; with "time", writes arrive
            faster than they are answered; with "places", there are very many callers. The manual
            lists all of them under "Overload".

      - alert: KvorumCertificateEnds
        expr: min by (job, instance, party, owner) (kvorum_tls_certificate_expiry_seconds) < 14 * 86400
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: A certificate on node {{ $labels.instance }} of {{ $labels.job }} ends soon.
          description: >-
            It ends in {{ $value | humanizeDuration }}; it is that of the {{ $labels.owner }}, for
            {{ $labels.party }}. Others stop talking to the node then. Replace the file: the node
            takes it up without a restart.

      - alert: KvorumBackupLate
        expr: min by (job) (kvorum_backup_lag_seconds) > 300
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The archive of {{ $labels.job }} is late.
          description: >-
            The writes of the last {{ $value | humanizeDuration }} are in no archive, and would be lost
            with the cluster. `kvorum backup status` says why, and what to do.

      - alert: KvorumBackupFault
        expr: max by (job) (kvorum_backup_fault) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Something is wrong with the archive of {{ $labels.job }}.
          description: >-
            The target can't be used as it should, or another cluster with the same id archives there.
            That stays until somebody mends it. `kvorum backup status` says what to do.

      - alert: KvorumBackupUnproven
        expr: |
          (max by (job) (kvorum_backup_last_check_failed) > 0)
            or (time() - max by (job) (kvorum_backup_last_check_timestamp_seconds) > 2 * 86400)
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: The archive of {{ $labels.job }} is not proven.
          description: >-
            The last test restore failed, or there has been none for two days: the archive may be of no
            use. `kvorum backup status` says which. Store a backup with `kvorum backup create` until it
            is mended.
