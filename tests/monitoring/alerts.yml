# Unit tests for the alerting rules in docs/monitoring/alerts.yml:
#
#   promtool test rules tests/monitoring/alerts.yml

rule_files:
  - ../../docs/monitoring/alerts.yml

evaluation_interval: 30s

tests:
  - name: healthy cluster fires no alerts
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
      # Failed conditions are not cluster errors.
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

  - name: corruption is repaired on one node and persists on another
    interval: 30s
    input_series:
      - series: 'kvorum_storage_corrupt{job="kvorum", instance="n1"}'
        values: '0x30'
      - series: 'kvorum_hash_mismatch{job="kvorum", instance="n1"}'
        values: '0x30'
      # Corrupt until it restarts.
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
              summary: Node n3 reports corrupt data in kvorum.
              description: >-
                A node's data is corrupt and can't be repaired automatically, or the members' state
                hashes differ and no majority agrees. `kvorum status` shows the node and what blocks the
                repair.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumdatacorrupt
      - eval_time: 10m
        alertname: KvorumDataRepaired
        exp_alerts:
          - exp_labels: { severity: warning, job: kvorum, instance: n2 }
            exp_annotations:
              summary: Node n2 of kvorum repaired corrupt data.
              description: >-
                The node detected corruption and was repaired automatically. It may recur: check that
                machine's disk and memory.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumdatarepaired

  - name: a restored node finds the cluster that it replaces
    interval: 30s
    input_series:
      - series: 'kvorum_split_brain{job="kvorum", instance="n1"}'
        values: '0 1 0 0 1x10'
      - series: 'kvorum_split_brain{job="kvorum", instance="n2"}'
        values: '0x14'
    alert_rule_test:
      - { eval_time: 90s, alertname: KvorumSplitBrain }
      - eval_time: 4m
        alertname: KvorumSplitBrain
        exp_alerts:
          - exp_labels: { severity: critical, job: kvorum }
            exp_annotations:
              summary: Two clusters serve at the addresses of kvorum.
              description: >-
                Clients may write to both, and the writes to one will have to be discarded. `kvorum status`
                names the clusters.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumsplitbrain

  - name: one of three nodes is down and the cluster stays available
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
                The node can't be scraped, and the cluster tolerates fewer failures until it is back.
                Check the end of its log, and replace the node if its disk is lost.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumnodedown

  - name: one more failure would lose quorum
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
      # Three of three. A removed node still reports five voters.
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
      # A single-node cluster has no redundancy to lose.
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
              summary: Cluster kvorum-a is one failure away from losing quorum.
              description: >-
                Only 2 voters are ready, the minimum for a quorum. `kvorum status` lists the others.
                Start or replace them, and restart nothing else until then.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumquorumatrisk

  - name: quorum is lost and the surviving node is not ready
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
                No node of kvorum-orders is serving writes or linearizable reads. A quorum of voters
                must be running and able to reach each other. `kvorum status` lists the missing ones.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumunavailable
      - eval_time: 9m
        alertname: KvorumNodeNotReady
        exp_alerts:
          - exp_labels: { severity: warning, job: kvorum-orders, instance: n1 }
            exp_annotations:
              summary: Node n1 of kvorum-orders is running but not ready.
              description: >-
                The node is partitioned from the leader, was removed from the cluster, or can't catch
                up. `GET /ready` on the node returns the reason.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumnodenotready

  - name: all nodes are down and export no metrics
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
                No node of kvorum is serving writes or linearizable reads. A quorum of voters must be
                running and able to reach each other. `kvorum status` lists the missing ones.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumunavailable

  - name: writes are rejected or fail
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
              summary: Cluster kvorum is rejecting writes.
              description: >-
                An alarm is active: NOSPACE rejects writes that add data, and CORRUPT rejects all reads
                and writes. `kvorum status` shows the alarm and the member, and `kvorum du` what takes the space.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumwritesrejected
      - eval_time: 12m
        alertname: KvorumWritesFailing
        exp_alerts:
          - exp_labels: { severity: critical, job: kvorum }
            exp_annotations:
              summary: "10% of writes to kvorum are failing."
              description: >-
                The writes were valid, but were not executed or have an unknown outcome.
                `sum by (code) (rate(kvorum_writes_failed_total[5m]))` shows the cause.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumwritesfailing

  - name: node is crash-looping and the leader keeps changing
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
              summary: Node n1 of kvorum restarted 3 times in 30 minutes.
              description: >-
                The node keeps exiting. Check the last log lines before each start; if they show no
                cause, check for out-of-memory kills.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumrestarts
      - eval_time: 15m
        alertname: KvorumLeaderChanges
        exp_alerts:
          - exp_labels: { severity: warning, job: kvorum }
            exp_annotations:
              summary: Cluster kvorum has frequent leader changes.
              description: >-
                14 leader changes in 15 minutes. Writes stall during each election. Common causes are
                slow disks, a slow or lossy network, and overloaded machines.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumleaderchanges

  - name: one fsync hangs and another is only slow
    interval: 30s
    input_series:
      - series: 'kvorum_raft_log_fsync_age_seconds{job="kvorum", instance="n1"}'
        values: '0 0 20 50 0'
      - series: 'kvorum_raft_log_fsync_age_seconds{job="kvorum", instance="n2"}'
        values: '0 2 4 0 0'
    alert_rule_test:
      - eval_time: 1m
        alertname: KvorumDiskStalled
        exp_alerts:
          - exp_labels: { severity: warning, job: kvorum, instance: n1 }
            exp_annotations:
              summary: The disk of node n1 of kvorum has stalled.
              description: >-
                An fsync of the Raft log has been running for 20s. The node acknowledges no writes until
                it returns.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumdiskstalled
      - { eval_time: 2m, alertname: KvorumDiskStalled }

  - name: disk, network and writes are slow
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
                The p99 fsync latency of the Raft log is 175ms. Every write waits for an fsync on a
                quorum, and a slow leader can lose its leadership. Look for other processes writing to
                the same disk.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumslowdisk
      - eval_time: 25m
        alertname: KvorumSlowWrites
        exp_alerts:
          - exp_labels: { severity: warning, job: kvorum }
            exp_annotations:
              summary: Writes to kvorum are slow.
              description: >-
                The p99 write latency is 750ms. The dashboard breaks it down into log fsync, peer round
                trips and apply.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumslowwrites
      - eval_time: 25m
        alertname: KvorumSlowNetwork
        exp_alerts:
          - exp_labels: { severity: warning, job: kvorum, instance: n1 , peer: "2" }
            exp_annotations:
              summary: The network between nodes of kvorum is slow.
              description: >-
                The p99 round-trip time from n1 to node 2 is 175ms. If the nodes are far apart
                by design, raise this threshold.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumslownetwork

  - name: one disk is filling up and another is nearly full
    interval: 5m
    input_series:
      # This disk fills at 20 GiB per hour.
      - series: 'kvorum_disk_free_bytes{job="kvorum", instance="n1"}'
        values: '400000000000-1789569706x24'
      - series: 'kvorum_disk_reserve_bytes{job="kvorum", instance="n1"}'
        values: '2147483648x24'
      # This one has space for years.
      - series: 'kvorum_disk_free_bytes{job="kvorum", instance="n2"}'
        values: '400000000000-1000x24'
      - series: 'kvorum_disk_reserve_bytes{job="kvorum", instance="n2"}'
        values: '2147483648x24'
      # This one is nearly full, but not growing.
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
                At this rate, free space reaches the disk reserve within a day. Compact old revisions, keep less
                history (auto_compaction_retention), delete keys or other files, or enlarge the disk.
                `kvorum du` shows what takes the space.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumdiskfillingup
      - { eval_time: 1m, alertname: KvorumDiskNearlyFull }
      - eval_time: 3m
        alertname: KvorumDiskNearlyFull
        exp_alerts:
          - exp_labels: { severity: critical, job: kvorum, instance: n3 }
            exp_annotations:
              summary: The disk of node n3 of kvorum is nearly full.
              description: >-
                Free space is below twice the disk reserve. At the reserve, the cluster loses a spare voter,
                or rejects writes that add data. `kvorum status` says which, and how much of the disk is Kvorum's.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumdisknearlyfull
      - { eval_time: 2h, alertname: KvorumConnectionsRejected }

  - name: clients exhaust the connection limit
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
              summary: Node n1 of kvorum is rejecting connections.
              description: >-
                Clients have used all connections that the node's memory and file descriptor limit allow. Find
                the client that leaks connections, or raise the lower of the two limits.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumconnectionsrejected

  - name: node certificate expires soon but the CA does not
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
                The node certificate for clients expires in 13d 22h 55m 0s, after which TLS connections
                to the node will fail. Replace the file; the node reloads it without a restart.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumcertificateexpiring

  - name: load shedding fires an alert but rate limiting does not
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
              summary: Node n1 of kvorum is overloaded and is rejecting writes.
              description: >-
                The node is shedding load; the reason is deadline. "fair_share" means that one caller
                dominates, and the errors name it; "deadline", that writes arrive faster than they
                complete; "concurrency", that there are too many callers. The operations guide lists all
                reasons under "Overload".
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumoverloaded

  - name: replication lag fires only for a learner that stays behind
    interval: 1m
    input_series:
      - series: 'kvorum_replication_lag_seconds{job="kvorum", instance="n1"}'
        values: '0+60x30'
      - series: 'kvorum_raft_is_voter{job="kvorum", instance="n1"}'
        values: '1x30'
      - series: 'kvorum_replication_lag_seconds{job="kvorum", instance="n4"}'
        values: '0+60x30'
      - series: 'kvorum_raft_is_voter{job="kvorum", instance="n4"}'
        values: '0x30'
      - series: 'kvorum_replication_lag_seconds{job="kvorum", instance="n5"}'
        values: '5x30'
      - series: 'kvorum_raft_is_voter{job="kvorum", instance="n5"}'
        values: '0x30'
    alert_rule_test:
      - { eval_time: 4m, alertname: KvorumStandbyBehind }
      - eval_time: 10m
        alertname: KvorumStandbyBehind
        exp_alerts:
          - exp_labels: { severity: warning, job: kvorum, instance: n4 }
            exp_annotations:
              summary: Standby node n4 of kvorum is lagging.
              description: >-
                The learner may lack the writes of the last 10m 0s, which a recovery
                from it would lose. Check its disk and its link to the leader.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumstandbybehind

  - name: node without archive_url joins, during a rolling quota change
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
                restart the changed nodes one at a time. `kvorum status` explains the risk.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumconfigmismatch

  - name: one node's verdict on one cluster's archive is not healthy
    interval: 1m
    input_series:
      - series: 'kvorum_backup_needs_attention{job="kvorum", instance="n1"}'
        values: '0 1x30'
      - series: 'kvorum_backup_needs_attention{job="kvorum", instance="n2"}'
        values: '0x31'
      - series: 'kvorum_backup_needs_attention{job="kvorum-orders", instance="n1"}'
        values: '0x31'
      - series: 'kvorum_backup_needs_attention{job="kvorum-orders", instance="cut-off"}'
        values: '1x31'
      - series: 'kvorum_raft_has_leader{job="kvorum-orders", instance="cut-off"}'
        values: '0x31'
    alert_rule_test:
      - { eval_time: 2m, alertname: KvorumBackupNeedsAttention }
      - eval_time: 20m
        alertname: KvorumBackupNeedsAttention
        exp_alerts:
          - exp_labels: { severity: warning, job: kvorum }
            exp_annotations:
              summary: The archive of kvorum needs attention.
              description: >-
                Archiving has stopped or lags, or the archive is damaged or unverified, so a restore may
                lack writes. `kvorum backup status` shows the cause and the fix.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumbackupneedsattention

  - name: kvorum_raft_log_retention_exceeded_total rises once
    interval: 1m
    input_series:
      - series: 'kvorum_raft_log_retention_exceeded_total{job="kvorum", instance="n1"}'
        values: '0x5 1x30'
    alert_rule_test:
      - { eval_time: 4m, alertname: KvorumLogRetentionExceeded }
      - eval_time: 7m
        alertname: KvorumLogRetentionExceeded
        exp_alerts:
          - exp_labels: { severity: warning, job: kvorum }
            exp_annotations:
              summary: The Raft log of kvorum no longer waits for a learner or the archive.
              description: The leader has purged entries that were still needed. Its log says by whom.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumlogretentionexceeded
      - { eval_time: 30m, alertname: KvorumLogRetentionExceeded }

  - name: kvorum_lease_expiry_delays_total rises once
    interval: 1m
    input_series:
      - series: 'kvorum_lease_expiry_delays_total{job="kvorum", instance="n1"}'
        values: '0x5 1x30'
    alert_rule_test:
      - { eval_time: 4m, alertname: KvorumLeaseExpiryDelayed }
      - eval_time: 7m
        alertname: KvorumLeaseExpiryDelayed
        exp_alerts:
          - exp_labels: { severity: warning, job: kvorum }
            exp_annotations:
              summary: Lease expiry in kvorum is waiting for disk space.
              description: The keys of expired leases are deleted late, so locks may stay held. Free some space.
              runbook_url: file:///usr/share/doc/kvorum/manual/how-to/monitoring.md#kvorumleaseexpirydelayed
      - { eval_time: 30m, alertname: KvorumLeaseExpiryDelayed }
