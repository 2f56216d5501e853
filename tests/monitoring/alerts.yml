# When the alerts of docs/monitoring/alerts.yml fire, and when not:
#
#   promtool test rules tests/monitoring/alerts.yml

rule_files:
  - ../../docs/monitoring/alerts.yml

evaluation_interval: 30s

tests:
  - name: a healthy cluster is quiet
    interval: 30s
    input_series:
      - series: 'up{job="kvorum", instance="n1"}'
        values: '1x60'
      - series: 'up{job="kvorum", instance="n2"}'
        values: '1x60'
      - series: 'kvorum_ready{job="kvorum", instance="n1"}'
        values: '1x60'
      - series: 'kvorum_ready{job="kvorum", instance="n2"}'
        values: '1x60'
      - series: 'kvorum_alarms{job="kvorum", instance="n1"}'
        values: '0x60'
      - series: 'kvorum_raft_leader_changes_total{job="kvorum", instance="n1"}'
        values: '1x60'
      - series: 'process_start_time_seconds{job="kvorum", instance="n1"}'
        values: '1000x60'
      - series: 'kvorum_writes_total{job="kvorum", instance="n1"}'
        values: '0+3000x60'
      # Conditions that do not hold are no trouble of the cluster's.
      - series: 'kvorum_writes_failed_total{job="kvorum", instance="n1", code="condition_failed"}'
        values: '0+2000x60'
      - series: 'kvorum_writes_failed_total{job="kvorum", instance="n1", code="unavailable"}'
        values: '0x60'
      - series: 'kvorum_raft_log_fsync_duration_seconds_bucket{job="kvorum", instance="n1", le="0.005"}'
        values: '0+3000x60'
      - series: 'kvorum_raft_log_fsync_duration_seconds_bucket{job="kvorum", instance="n1", le="+Inf"}'
        values: '0+3000x60'
    alert_rule_test:
      - { eval_time: 25m, alertname: KvorumUnavailable }
      - { eval_time: 25m, alertname: KvorumWritesRejected }
      - { eval_time: 25m, alertname: KvorumWritesFailing }
      - { eval_time: 25m, alertname: KvorumNodeDown }
      - { eval_time: 25m, alertname: KvorumNodeNotReady }
      - { eval_time: 25m, alertname: KvorumRestarts }
      - { eval_time: 25m, alertname: KvorumLeaderChanges }
      - { eval_time: 25m, alertname: KvorumSlowDisk }

  - name: data is damaged, and sent anew where that is possible
    interval: 30s
    input_series:
      - series: 'kvorum_storage_corrupt{job="kvorum", instance="n1"}'
        values: '0x30'
      - series: 'kvorum_hash_mismatch{job="kvorum", instance="n1"}'
        values: '0x30'
      # Until it starts again.
      - series: 'kvorum_storage_corrupt{job="kvorum", instance="n2"}'
        values: '0 1 1 0x28'
      - series: 'kvorum_last_repair_timestamp_seconds{job="kvorum", instance="n2"}'
        values: '0 0 0 60x28'
      - series: 'kvorum_storage_corrupt{job="kvorum", instance="n3"}'
        values: '0 1x30'
      - series: 'kvorum_last_repair_timestamp_seconds{job="kvorum", instance="n3"}'
        values: '0x30'
    alert_rule_test:
      - { eval_time: 2m, alertname: KvorumDataCorrupt }
      - { eval_time: 1m, alertname: KvorumDataRepaired }
      - eval_time: 10m
        alertname: KvorumDataCorrupt
        exp_alerts:
          - exp_labels: { severity: critical, job: kvorum, instance: n3 }
            exp_annotations:
              summary: Node n3 reports damaged data in kvorum.
              description: >-
                A node's data is damaged and can't be repaired automatically, or members hold different
                data and no majority says which is right. `kvorum status` names the node and the
                obstacle.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumdatacorrupt
      - eval_time: 10m
        alertname: KvorumDataRepaired
        exp_alerts:
          - exp_labels: { severity: warning, job: kvorum, instance: n2 }
            exp_annotations:
              summary: Node n2 of kvorum had damaged data.
              description: >-
                It found the damage itself and has been repaired. The next time may be worse: check the
                disk and the memory of that machine.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumdatarepaired

  - name: one of three nodes is lost, and the cluster serves
    interval: 30s
    input_series:
      - series: 'up{job="kvorum", instance="n1"}'
        values: '1x20'
      - series: 'up{job="kvorum", instance="n2"}'
        values: '1x20'
      - series: 'up{job="kvorum", instance="n3"}'
        values: '1 0x19'
      - series: 'kvorum_ready{job="kvorum", instance="n1"}'
        values: '1x20'
      - series: 'kvorum_ready{job="kvorum", instance="n2"}'
        values: '1x20'
      - series: 'kvorum_ready{job="kvorum", instance="n3"}'
        values: '1 stale'
    alert_rule_test:
      - { eval_time: 9m, alertname: KvorumUnavailable }
      - { eval_time: 3m, alertname: KvorumNodeDown }
      - eval_time: 9m
        alertname: KvorumNodeDown
        exp_alerts:
          - exp_labels: { severity: warning, job: kvorum, instance: n3 }
            exp_annotations:
              summary: Node n3 of kvorum is down.
              description: >-
                It can't be scraped. The cluster survives fewer failures until it is back. Read the end
                of its log, and replace it if its disk is lost.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumnodedown

  - name: the next failure stops the cluster
    interval: 30s
    input_series:
      # Two of three voters, and a learner that doesn't count.
      - { series: 'kvorum_ready{job="kvorum-a", instance="n1"}', values: '1x20' }
      - { series: 'kvorum_raft_is_voter{job="kvorum-a", instance="n1"}', values: '1x20' }
      - { series: 'kvorum_raft_voters{job="kvorum-a", instance="n1"}', values: '3x20' }
      - { series: 'kvorum_ready{job="kvorum-a", instance="n2"}', values: '1x20' }
      - { series: 'kvorum_raft_is_voter{job="kvorum-a", instance="n2"}', values: '1x20' }
      - { series: 'kvorum_raft_voters{job="kvorum-a", instance="n2"}', values: '3x20' }
      - { series: 'kvorum_ready{job="kvorum-a", instance="n3"}', values: '1x20' }
      - { series: 'kvorum_raft_is_voter{job="kvorum-a", instance="n3"}', values: '0x20' }
      - { series: 'kvorum_raft_voters{job="kvorum-a", instance="n3"}', values: '3x20' }
      # Three of three. A node that was removed still believes in five.
      - { series: 'kvorum_ready{job="kvorum-b", instance="n1"}', values: '1x20' }
      - { series: 'kvorum_raft_is_voter{job="kvorum-b", instance="n1"}', values: '1x20' }
      - { series: 'kvorum_raft_voters{job="kvorum-b", instance="n1"}', values: '3x20' }
      - { series: 'kvorum_ready{job="kvorum-b", instance="n2"}', values: '1x20' }
      - { series: 'kvorum_raft_is_voter{job="kvorum-b", instance="n2"}', values: '1x20' }
      - { series: 'kvorum_raft_voters{job="kvorum-b", instance="n2"}', values: '3x20' }
      - { series: 'kvorum_ready{job="kvorum-b", instance="n3"}', values: '1x20' }
      - { series: 'kvorum_raft_is_voter{job="kvorum-b", instance="n3"}', values: '1x20' }
      - { series: 'kvorum_raft_voters{job="kvorum-b", instance="n3"}', values: '3x20' }
      - { series: 'kvorum_ready{job="kvorum-b", instance="n4"}', values: '0x20' }
      - { series: 'kvorum_raft_is_voter{job="kvorum-b", instance="n4"}', values: '1x20' }
      - { series: 'kvorum_raft_voters{job="kvorum-b", instance="n4"}', values: '5x20' }
      # A cluster of one never had any to spare.
      - { series: 'kvorum_ready{job="kvorum-c", instance="n1"}', values: '1x20' }
      - { series: 'kvorum_raft_is_voter{job="kvorum-c", instance="n1"}', values: '1x20' }
      - { series: 'kvorum_raft_voters{job="kvorum-c", instance="n1"}', values: '1x20' }
    alert_rule_test:
      - { eval_time: 4m, alertname: KvorumQuorumAtRisk }
      - eval_time: 6m
        alertname: KvorumQuorumAtRisk
        exp_alerts:
          - exp_labels: { severity: critical, job: kvorum-a }
            exp_annotations:
              summary: The next failure stops cluster kvorum-a.
              description: >-
                Only 2 voters are ready, which is just a majority. `kvorum status` names the others:
                start or replace them, and restart nothing else until then.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumquorumatrisk

  - name: the majority is lost, and the node that is left knows it
    interval: 30s
    input_series:
      - series: 'up{job="kvorum-orders", instance="n1"}'
        values: '1x20'
      - series: 'up{job="kvorum-orders", instance="n2"}'
        values: '0x20'
      - series: 'kvorum_ready{job="kvorum-orders", instance="n1"}'
        values: '1 0x19'
    alert_rule_test:
      - eval_time: 3m
        alertname: KvorumUnavailable
        exp_alerts:
          - exp_labels: { severity: critical, job: kvorum-orders }
            exp_annotations:
              summary: Cluster kvorum-orders is unavailable.
              description: >-
                No node of kvorum-orders answers writes or linearizable reads. A majority of the voters
                must be running and able to reach each other: `kvorum status` names the missing ones.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumunavailable
      - eval_time: 9m
        alertname: KvorumNodeNotReady
        exp_alerts:
          - exp_labels: { severity: warning, job: kvorum-orders, instance: n1 }
            exp_annotations:
              summary: Node n1 of kvorum-orders is running but not ready.
              description: >-
                It is cut off from the leader, was removed from the cluster, or can't catch up.
                `GET /ready` on the node says which.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumnodenotready

  - name: all nodes are gone, with all that they told
    interval: 30s
    input_series:
      - series: 'up{job="kvorum", instance="n1"}'
        values: '0x20'
      - series: 'up{job="another", instance="n1"}'
        values: '0x20'
    alert_rule_test:
      - eval_time: 3m
        alertname: KvorumUnavailable
        exp_alerts:
          - exp_labels: { severity: critical, job: kvorum }
            exp_annotations:
              summary: Cluster kvorum is unavailable.
              description: >-
                No node of kvorum answers writes or linearizable reads. A majority of the voters must be
                running and able to reach each other: `kvorum status` names the missing ones.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumunavailable

  - name: writes are refused or fail
    interval: 30s
    input_series:
      - series: 'kvorum_alarms{job="kvorum", instance="n1"}'
        values: '0 1x30'
      - series: 'kvorum_writes_total{job="kvorum", instance="n1"}'
        values: '0+3000x30'
      - series: 'kvorum_writes_failed_total{job="kvorum", instance="n1", code="no_space"}'
        values: '0+300x30'
    alert_rule_test:
      - eval_time: 3m
        alertname: KvorumWritesRejected
        exp_alerts:
          - exp_labels: { severity: critical, job: kvorum }
            exp_annotations:
              summary: Cluster kvorum refuses writes.
              description: >-
                An alarm is raised: NOSPACE refuses writes that add data, and CORRUPT refuses all reads
                and writes. `kvorum status` names the alarm and the member.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumwritesrejected
      - eval_time: 12m
        alertname: KvorumWritesFailing
        exp_alerts:
          - exp_labels: { severity: critical, job: kvorum }
            exp_annotations:
              summary: "10% of the writes to kvorum fail."
              description: >-
                The writes were valid, but the cluster did not carry them out or does not know whether
                it did. `sum by (code) (rate(kvorum_writes_failed_total[5m]))` says why.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumwritesfailing

  - name: a node starts again and again, and leaders change
    interval: 1m
    input_series:
      - series: 'process_start_time_seconds{job="kvorum", instance="n1"}'
        values: '1000 1000 1120 1120 1240 1240 1360 1360x20'
      - series: 'kvorum_raft_leader_changes_total{job="kvorum", instance="n2"}'
        values: '1 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 15 15 15 15 15 15 15 15 15'
    alert_rule_test:
      - eval_time: 10m
        alertname: KvorumRestarts
        exp_alerts:
          - exp_labels: { severity: warning, job: kvorum, instance: n1 }
            exp_annotations:
              summary: Node n1 of kvorum started 3 times in half an hour.
              description: >-
                Something keeps stopping it. The last lines of its log before each start say what; if
                there are none, check whether the system ran out of memory.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumrestarts
      - eval_time: 15m
        alertname: KvorumLeaderChanges
        exp_alerts:
          - exp_labels: { severity: warning, job: kvorum }
            exp_annotations:
              summary: The leader of kvorum changes often.
              description: >-
                14 leaders in 15 minutes. Writes wait during each election. Slow disks, a slow or lossy
                network and busy machines all make a leader look dead.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumleaderchanges

  - name: disk, network and so writes are slow
    interval: 30s
    input_series:
      - series: 'kvorum_raft_log_fsync_duration_seconds_bucket{job="kvorum", instance="n1", le="0.1"}'
        values: '0+98x60'
      - series: 'kvorum_raft_log_fsync_duration_seconds_bucket{job="kvorum", instance="n1", le="0.25"}'
        values: '0+100x60'
      - series: 'kvorum_raft_log_fsync_duration_seconds_bucket{job="kvorum", instance="n1", le="+Inf"}'
        values: '0+100x60'
      - series: 'kvorum_write_duration_seconds_bucket{job="kvorum", instance="n1", le="0.5"}'
        values: '0+98x60'
      - series: 'kvorum_write_duration_seconds_bucket{job="kvorum", instance="n1", le="1"}'
        values: '0+100x60'
      - series: 'kvorum_write_duration_seconds_bucket{job="kvorum", instance="n1", le="+Inf"}'
        values: '0+100x60'
      - series: 'kvorum_peer_round_trip_seconds_bucket{job="kvorum", instance="n1", peer="2", le="0.1"}'
        values: '0+98x60'
      - series: 'kvorum_peer_round_trip_seconds_bucket{job="kvorum", instance="n1", peer="2", le="0.25"}'
        values: '0+100x60'
      - series: 'kvorum_peer_round_trip_seconds_bucket{job="kvorum", instance="n1", peer="2", le="+Inf"}'
        values: '0+100x60'
    alert_rule_test:
      - eval_time: 25m
        alertname: KvorumSlowDisk
        exp_alerts:
          - exp_labels: { severity: warning, job: kvorum, instance: n1 }
            exp_annotations:
              summary: The disk of node n1 of kvorum is slow.
              description: >-
                One log sync in a hundred takes longer than 175ms. Every write waits for syncs on a
                majority, and a slow leader loses its leadership. Look for other programs that write to
                the same disk.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumslowdisk
      - eval_time: 25m
        alertname: KvorumSlowWrites
        exp_alerts:
          - exp_labels: { severity: warning, job: kvorum }
            exp_annotations:
              summary: Writes to kvorum are slow.
              description: >-
                One write in a hundred takes longer than 750ms. The dashboard shows where the time goes:
                log syncs, round trips between nodes, or applying.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumslowwrites
      - eval_time: 25m
        alertname: KvorumSlowNetwork
        exp_alerts:
          - exp_labels: { severity: warning, job: kvorum, instance: n1 , peer: "2" }
            exp_annotations:
              summary: The network between nodes of kvorum is slow.
              description: >-
                One heartbeat in a hundred from n1 to node 2 takes longer than 175ms. If they are far
                apart on purpose, raise the heartbeat interval, the election timeouts and this limit.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumslownetwork

  - name: disks fill up, quickly or to the end
    interval: 5m
    input_series:
      # 20 GiB are lost in an hour.
      - series: 'kvorum_disk_free_bytes{job="kvorum", instance="n1"}'
        values: '400000000000-1789569706x24'
      - series: 'kvorum_disk_reserve_bytes{job="kvorum", instance="n1"}'
        values: '2147483648x24'
      # This one has room for years.
      - series: 'kvorum_disk_free_bytes{job="kvorum", instance="n2"}'
        values: '400000000000-1000x24'
      - series: 'kvorum_disk_reserve_bytes{job="kvorum", instance="n2"}'
        values: '2147483648x24'
      # This one fills slowly, and is nearly full.
      - series: 'kvorum_disk_free_bytes{job="kvorum", instance="n3"}'
        values: '4000000000x24'
      - series: 'kvorum_disk_reserve_bytes{job="kvorum", instance="n3"}'
        values: '2147483648x24'
      - series: 'kvorum_connections_rejected_total{job="kvorum", instance="n1"}'
        values: '0x24'
    alert_rule_test:
      - eval_time: 2h
        alertname: KvorumDiskFillingUp
        exp_alerts:
          - exp_labels: { severity: warning, job: kvorum, instance: n1 }
            exp_annotations:
              summary: The disk of node n1 of kvorum is filling up.
              description: >-
                At this rate it reaches its reserve within a day, and the cluster then refuses writes
                that add data. Compact old revisions, keep less history (auto_compaction_retention),
                delete keys, or enlarge the disk. All nodes hold the same data.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumdiskfillingup
      - { eval_time: 1m, alertname: KvorumDiskNearlyFull }
      - eval_time: 3m
        alertname: KvorumDiskNearlyFull
        exp_alerts:
          - exp_labels: { severity: critical, job: kvorum, instance: n3 }
            exp_annotations:
              summary: The disk of node n3 of kvorum is nearly full.
              description: >-
                Less than twice its reserve is free. Once only the reserve is left, the cluster refuses
                writes that add data. Delete and compact, or enlarge the disk.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumdisknearlyfull
      - { eval_time: 2h, alertname: KvorumConnectionsRejected }

  - name: clients take all connections
    interval: 30s
    input_series:
      - series: 'kvorum_connections_rejected_total{job="kvorum", instance="n1"}'
        values: '0 0+10x30'
    alert_rule_test:
      - eval_time: 12m
        alertname: KvorumConnectionsRejected
        exp_alerts:
          - exp_labels: { severity: warning, job: kvorum, instance: n1 }
            exp_annotations:
              summary: Node n1 of kvorum refuses connections.
              description: >-
                Clients have used up the connections that the limit on open files allows. Raise
                `ulimit -n`, or find the clients that open connections and do not use them.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumconnectionsrejected

  - name: one certificate of a node ends and the others last
    interval: 5m
    input_series:
      - series: 'kvorum_tls_certificate_expiry_seconds{job="kvorum", instance="n1", listener="clients", kind="node"}'
        values: '1212900-300x30'
      - series: 'kvorum_tls_certificate_expiry_seconds{job="kvorum", instance="n1", listener="clients", kind="ca"}'
        values: '9000000-300x30'
    alert_rule_test:
      - { eval_time: 1h, alertname: KvorumCertificateExpiring }
      - eval_time: 2h
        alertname: KvorumCertificateExpiring
        exp_alerts:
          - exp_labels: { severity: warning, job: kvorum, instance: n1, listener: clients, kind: node }
            exp_annotations:
              summary: A certificate on node n1 of kvorum expires soon.
              description: >-
                The node certificate for clients expires in 13d 22h 55m 0s, and nobody connects to the
                node after that. Replace the file: the node picks it up without a restart.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumcertificateexpiring

  - name: a node refuses writes for want of time, and another one by a limit
    interval: 30s
    input_series:
      - series: 'kvorum_requests_rejected_total{job="kvorum", instance="n1", class="writes", reason="deadline"}'
        values: '0+60x40'
      - series: 'kvorum_requests_rejected_total{job="kvorum", instance="n2", class="writes", reason="rate"}'
        values: '0+60x40'
      - series: 'kvorum_requests_rejected_total{job="kvorum", instance="n2", class="reads", reason="fair_share"}'
        values: '0x40'
    alert_rule_test:
      - { eval_time: 9m, alertname: KvorumOverloaded }
      - eval_time: 15m
        alertname: KvorumOverloaded
        exp_alerts:
          - exp_labels: { severity: warning, job: kvorum, instance: n1, class: writes, reason: deadline }
            exp_annotations:
              summary: Node n1 of kvorum is overloaded and refuses writes.
              description: >-
                Some calls are refused so that others are served; the reason is deadline. With "fair_share", one
                caller asks for most, and the refusals name it; with "deadline", writes arrive faster than
                they are answered; with "concurrency", there are very many callers. The manual lists all of
                them under "Overload".
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumoverloaded

  - name: one archive is late, and of another one a single node does not hear
    interval: 1m
    input_series:
      - series: 'kvorum_backup_lag_seconds{job="kvorum", instance="n1"}'
        values: '0+60x30'
      - series: 'kvorum_backup_lag_seconds{job="kvorum", instance="n2"}'
        values: '0+60x30'
      - series: 'kvorum_backup_lag_seconds{job="kvorum-orders", instance="n1"}'
        values: '5x30'
      - series: 'kvorum_backup_lag_seconds{job="kvorum-orders", instance="n2"}'
        values: '0+60x30'
    alert_rule_test:
      - { eval_time: 8m, alertname: KvorumBackupLate }
      - eval_time: 20m
        alertname: KvorumBackupLate
        exp_alerts:
          - exp_labels: { severity: warning, job: kvorum }
            exp_annotations:
              summary: The archive of kvorum is late.
              description: >-
                The writes of the last 20m 0s are not archived yet, and would be lost with the cluster.
                `kvorum backup status` says why, and what to do.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumbackuplate

  - name: a node joins without archive_url and later leads, while a rolling change of the quota passes
    interval: 1m
    input_series:
      - series: 'kvorum_config_mismatch{job="kvorum", instance="n1", setting="archive_url", values="/b on nodes 1, 2; unset on node 4"}'
        values: '1x30'
      - series: 'kvorum_config_mismatch{job="kvorum", instance="n4", setting="archive_url", values="/b on nodes 1, 2; unset on node 4"}'
        values: '1x30'
      - series: 'kvorum_config_mismatch{job="kvorum", instance="n1", setting="quota_bytes", values="0 on nodes 1, 2; 1GiB on node 4"}'
        values: '_x8 1x5 stale'
      - series: 'kvorum_config_mismatch{job="kvorum", instance="n1", setting="auth_token"}'
        values: '0x30'
      - series: 'kvorum_backup_stopped{job="kvorum", instance="n4"}'
        values: '0x15 1x15'
    alert_rule_test:
      - { eval_time: 5m, alertname: KvorumConfigMismatch }
      - eval_time: 12m
        alertname: KvorumConfigMismatch
        exp_alerts:
          - exp_labels: { severity: warning, job: kvorum, setting: archive_url, values: '/b on nodes 1, 2; unset on node 4' }
            exp_annotations:
              summary: The nodes of kvorum differ in archive_url.
              description: >-
                archive_url is /b on nodes 1, 2; unset on node 4. Set the same value on all nodes, and
                restart the changed nodes one at a time. `kvorum status` says what is at risk.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumconfigmismatch
      - { eval_time: 17m, alertname: KvorumBackupStopped }
      - eval_time: 20m
        alertname: KvorumBackupStopped
        exp_alerts:
          - exp_labels: { severity: warning, job: kvorum }
            exp_annotations:
              summary: Continuous backup of kvorum has stopped.
              description: >-
                The leader has no archive_url or cannot write to the archive, so new writes are not backed
                up. `kvorum backup status` names the node and the cause.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumbackupstopped

  - name: a copy of a data folder archives beside its cluster, and all is well elsewhere
    interval: 1m
    input_series:
      - series: 'kvorum_backup_needs_attention{job="kvorum", instance="n1"}'
        values: '0 1x30'
      - series: 'kvorum_backup_needs_attention{job="kvorum", instance="n2"}'
        values: '0x31'
      - series: 'kvorum_backup_needs_attention{job="kvorum-orders", instance="n1"}'
        values: '0x31'
    alert_rule_test:
      - { eval_time: 3m, alertname: KvorumBackupNeedsAttention }
      - eval_time: 20m
        alertname: KvorumBackupNeedsAttention
        exp_alerts:
          - exp_labels: { severity: warning, job: kvorum }
            exp_annotations:
              summary: Something is wrong with the archive of kvorum.
              description: >-
                The target doesn't work as it should, or another cluster with the same id archives
                there. This won't clear by itself. `kvorum backup status` says what to do.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumbackupneedsattention

  - name: a test restore has failed, there are none any more, and all is well
    interval: 5m
    input_series:
      - series: 'kvorum_backup_last_test_restore_failed{job="kvorum-damaged", instance="n1"}'
        values: '0 1x619'
      - series: 'kvorum_backup_last_test_restore_failed{job="kvorum-damaged", instance="n2"}'
        values: '0x620'
      - series: 'kvorum_backup_last_test_restore_timestamp_seconds{job="kvorum-idle", instance="n1"}'
        values: '3600x620'
      - series: 'kvorum_backup_last_test_restore_failed{job="kvorum", instance="n1"}'
        values: '0x620'
      - series: 'kvorum_backup_last_test_restore_timestamp_seconds{job="kvorum", instance="n1"}'
        values: '0+300x620'
    alert_rule_test:
      - { eval_time: 30m, alertname: KvorumBackupUnverified }
      - eval_time: 3h
        alertname: KvorumBackupUnverified
        exp_alerts:
          - exp_labels: { severity: warning, job: kvorum-damaged }
            exp_annotations: &damaged
              summary: The archive of kvorum-damaged is not proven.
              description: >-
                The last test restore failed, or there has been none for two days, so the archive may be
                useless. `kvorum backup status` says which. Take backups with `kvorum backup create`
                until it is fixed.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumbackupunverified
      - eval_time: 51h
        alertname: KvorumBackupUnverified
        exp_alerts:
          - exp_labels: { severity: warning, job: kvorum-damaged }
            exp_annotations: *damaged
          - exp_labels: { severity: warning, job: kvorum-idle }
            exp_annotations:
              summary: The archive of kvorum-idle is not proven.
              description: >-
                The last test restore failed, or there has been none for two days, so the archive may be
                useless. `kvorum backup status` says which. Take backups with `kvorum backup create`
                until it is fixed.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumbackupunverified
