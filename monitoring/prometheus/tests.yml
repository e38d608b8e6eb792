# Alert tests. Run with: promtool test rules tests*.yml
rule_files: [rules.yml, alerts.yml]
evaluation_interval: 15s

tests:
  - name: a healthy cluster raises no alert
    interval: 15s
    input_series:
      - {series: 'hearth_raft_voters{node="n1"}', values: 3x400}
      - {series: 'hearth_raft_voters{node="n2"}', values: 3x400}
      - {series: 'hearth_raft_voters{node="n3"}', values: 3x400}
      - {series: 'hearth_raft_voters_reachable{node="n1"}', values: 3x400}
      - {series: 'hearth_raft_voters_reachable{node="n2"}', values: 0x400}
      - {series: 'hearth_raft_voters_reachable{node="n3"}', values: 0x400}
      - {series: 'hearth_raft_peer_reachable{node="n1", peer="n2"}', values: 1x400}
      - {series: 'hearth_raft_peer_reachable{node="n1", peer="n3"}', values: 1x400}
      - {series: 'hearth_raft_replication_lag{node="n1", peer="n3"}', values: 20000 0x399}
      - {series: 'hearth_raft_term{node="n1"}', values: 5x400}
      - {series: 'hearth_raft_applied_index{node="n1"}', values: 1+10x400}
      - {series: 'hearth_raft_applied_index{node="n2"}', values: 1+10x400}
      - {series: 'hearth_raft_applied_index{node="n3"}', values: 0+10x400}
      - {series: 'hearth_raft_snapshot_index{node="n1"}', values: 1+10x400}
      - {series: 'hearth_store_state_hash{node="n1"}', values: 7+1000x400}
      - {series: 'hearth_store_state_hash{node="n2"}', values: 7+1000x400}
      - {series: 'hearth_store_state_hash{node="n3"}', values: 5+1000x400}
      - {series: 'hearth_store_verifications_total{node="n1", result="different"}', values: 0x400}
      - {series: 'hearth_store_verifications_total{node="n1", result="equal"}', values: 0+1x400}
      - {series: 'hearth_store_verified_timestamp_seconds{node="n1"}', values: 1+15x400}
      - {series: 'hearth_store_verified_timestamp_seconds{node="n2"}', values: 0x400}
      - {series: 'hearth_store_quarantined{node="n1"}', values: 0x400}
      - {series: 'hearth_store_disk_free_bytes{node="n1"}', values: 50e9-1e6x400}
      - {series: 'hearth_store_bytes{node="n1"}', values: 1e6+1e4x400}
      - {series: 'hearth_store_idempotency_bytes{node="n1"}', values: 1000x400}
      - {series: 'hearth_store_checkpoint_timestamp_seconds{node="n1"}', values: 0+15x400}
      - {series: 'hearth_limit{node="n1", key="storage.disk_free_min"}', values: 268435456x400}
      - {series: 'hearth_limit{node="n1", key="storage.data_bytes_max"}', values: 4294967296x400}
      - {series: 'hearth_store_memory_bytes{node="n1"}', values: 9e8x400}
      - {series: 'hearth_limit{node="n1", key="storage.memory_bytes_max"}', values: 1073741824x400}
      - {series: 'hearth_limit{node="n1", key="idempotency.bytes_max"}', values: 1000000x400}
      - {series: 'hearth_backup_overdue{node="n1"}', values: 1x400}
      - {series: 'hearth_backup_overdue{node="n2"}', values: 0x400}
      - {series: 'hearth_log_lines_dropped_total{node="n1", output="stdout"}', values: 3x400}
      - {series: 'hearth_http_responses_total{node="n1", class="ok"}', values: 0+1000x400}
      - {series: 'hearth_http_responses_total{node="n1", class="5xx"}', values: 0x400}
      - series: 'hearth_http_request_duration_seconds_bucket{node="n1", route="/v1/kv/{key}", le="0.1024"}'
        values: 0+999x400
      - series: 'hearth_http_request_duration_seconds_count{node="n1", route="/v1/kv/{key}"}'
        values: 0+1000x400
      - {series: 'up{job="hearth", instance="10.0.0.1:8080"}', values: 1x400}
    alert_rule_test:
      - {alertname: HearthNoQuorum, eval_time: 90m}
      - {alertname: HearthQuorumAtRisk, eval_time: 90m}
      - {alertname: HearthNodeDown, eval_time: 90m}
      - {alertname: HearthNotScraped, eval_time: 90m}
      - {alertname: HearthElections, eval_time: 90m}
      - {alertname: HearthReplicationLag, eval_time: 90m}
      - {alertname: HearthStatesDiffer, eval_time: 90m}
      - {alertname: HearthNodeQuarantined, eval_time: 90m}
      - {alertname: HearthStorageRepaired, eval_time: 90m}
      - {alertname: HearthValuesLost, eval_time: 90m}
      - {alertname: HearthNotVerified, eval_time: 90m}
      - {alertname: HearthErrors, eval_time: 90m}
      - {alertname: HearthSlow, eval_time: 90m}
      - {alertname: HearthOverloaded, eval_time: 90m}
      - {alertname: HearthDiskFull, eval_time: 90m}
      - {alertname: HearthStoreFull, eval_time: 90m}
      - {alertname: HearthMemoryQuotaFull, eval_time: 90m}
      - {alertname: HearthCheckpointOld, eval_time: 90m}
      - {alertname: HearthBackupOld, eval_time: 90m}
      - {alertname: HearthIdempotencyTableFull, eval_time: 90m}
      - {alertname: HearthLogLinesDropped, eval_time: 90m}

  - name: one of three nodes fails and recovers
    interval: 15s
    input_series:
      - {series: 'hearth_raft_voters{node="n1"}', values: 3x40}
      - {series: 'hearth_raft_voters_reachable{node="n1"}', values: 3x9 2x19 3x10}
      - {series: 'hearth_raft_peer_reachable{node="n1", peer="n2"}', values: 1x40}
      - {series: 'hearth_raft_peer_reachable{node="n1", peer="n3"}', values: 1x9 0x19 1x10}
    alert_rule_test:
      - {alertname: HearthNodeDown, eval_time: 2m}
      - alertname: HearthNodeDown
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: warning, peer: n3}
            exp_annotations:
              summary: The leader cannot reach n3.
              runbook: docs/operations/alerts.md#hearthnodedown
      - alertname: HearthQuorumAtRisk
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: The cluster will lose quorum if one more voter fails.
              runbook: docs/operations/alerts.md#hearthquorumatrisk
      - {alertname: HearthNoQuorum, eval_time: 4m}
      - {alertname: HearthNodeDown, eval_time: 9m}
      - {alertname: HearthQuorumAtRisk, eval_time: 9m}

  - name: the leader has lost quorum and no other node has followers
    interval: 15s
    input_series:
      - {series: 'hearth_raft_voters{node="n1"}', values: 3x20}
      - {series: 'hearth_raft_voters_reachable{node="n1"}', values: 1x20}
      - {series: 'hearth_raft_voters_reachable{node="n2"}', values: 0x20}
    alert_rule_test: &no_quorum
      - alertname: HearthNoQuorum
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: No leader can reach a quorum. Writes and linearizable reads are failing.
              runbook: docs/operations/alerts.md#hearthnoquorum

  - name: no nodes are running
    interval: 15s
    input_series:
      - {series: 'up{job="prometheus"}', values: 1x20}
    alert_rule_test: *no_quorum

  - name: a single-node cluster raises no quorum alert
    interval: 15s
    input_series:
      - {series: 'hearth_raft_voters{node="n1"}', values: 1x20}
      - {series: 'hearth_raft_voters_reachable{node="n1"}', values: 1x20}
    alert_rule_test:
      - {alertname: HearthNoQuorum, eval_time: 4m}
      - {alertname: HearthQuorumAtRisk, eval_time: 4m}

  - name: a scrape target is down
    interval: 15s
    input_series:
      - {series: 'up{job="hearth-edge", instance="edge:8404"}', values: 0x20}
    alert_rule_test:
      - alertname: HearthNotScraped
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: warning, job: hearth-edge, instance: 'edge:8404'}
            exp_annotations:
              summary: Prometheus cannot scrape edge:8404 (hearth-edge).
              runbook: docs/operations/alerts.md#hearthnotscraped

  - name: repeated elections
    interval: 15s
    input_series:
      - {series: 'hearth_raft_term{node="n1"}', values: 5x10 6x10 7x10 8x10}
    alert_rule_test:
      - alertname: HearthElections
        eval_time: 9m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: The leader changed 3 times in 15 minutes.
              runbook: docs/operations/alerts.md#hearthelections

  - name: a reachable peer lags
    interval: 15s
    input_series:
      - {series: 'hearth_raft_peer_reachable{node="n1", peer="n2"}', values: 1x20}
      - {series: 'hearth_raft_peer_reachable{node="n1", peer="n3"}', values: 0x20}
      - {series: 'hearth_raft_replication_lag{node="n1", peer="n2"}', values: 50000x20}
      - {series: 'hearth_raft_replication_lag{node="n1", peer="n3"}', values: 50000x20}
    alert_rule_test:
      - alertname: HearthReplicationLag
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: warning, peer: n2}
            exp_annotations:
              summary: n2 is 50000 log entries behind the leader.
              runbook: docs/operations/alerts.md#hearthreplicationlag

  - name: hashes differ at the same index, and a lagging node is ignored
    interval: 15s
    input_series:
      - {series: 'hearth_raft_applied_index{node="n1"}', values: 10x20}
      - {series: 'hearth_raft_applied_index{node="n2"}', values: 10x20}
      - {series: 'hearth_raft_applied_index{node="n3"}', values: 9x20}
      - {series: 'hearth_store_state_hash{node="n1"}', values: 7x4 7x16}
      - {series: 'hearth_store_state_hash{node="n2"}', values: 7x4 8x16}
      - {series: 'hearth_store_state_hash{node="n3"}', values: 1x20}
    alert_rule_test:
      - {alertname: HearthStatesDiffer, eval_time: 1m}
      - alertname: HearthStatesDiffer
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: Nodes at the same applied index have different state hashes.
              runbook: docs/operations/alerts.md#hearthstatesdiffer

  - name: a hash check finds a mismatch and the node is quarantined
    interval: 15s
    input_series:
      - series: 'hearth_store_verifications_total{node="n1", result="different"}'
        values: 0x8 1x300
      - {series: 'hearth_store_quarantined{node="n2"}', values: 0x8 1x300}
      - {series: 'hearth_store_quarantined{node="n3"}', values: 0x308}
    alert_rule_test:
      - {alertname: HearthStatesDiffer, eval_time: 1m}
      - alertname: HearthStatesDiffer
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: critical, found_by: comparison}
            exp_annotations:
              summary: The periodic hash check found a mismatch between members.
              runbook: docs/operations/alerts.md#hearthstatesdiffer
      - alertname: HearthNodeQuarantined
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: critical, node: n2}
            exp_annotations:
              summary: n2 has inconsistent data and has taken itself out of service.
              runbook: docs/operations/alerts.md#hearthnodequarantined

  - name: a node repairs its checkpoint at startup, and another loses values
    interval: 1m
    input_series:
      - {series: 'hearth_storage_repairs_total{node="n1", kind="checkpoint"}', values: 1x90}
      - {series: 'hearth_storage_repairs_total{node="n1", kind="value_file"}', values: 0x90}
      - {series: 'hearth_storage_lost_values{node="n2"}', values: 2x90}
    alert_rule_test:
      - alertname: HearthStorageRepaired
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, node: n1, kind: checkpoint}
            exp_annotations:
              summary: n1 has repaired damaged files. Its disk may be failing.
              runbook: docs/operations/alerts.md#hearthstoragerepaired
      - {alertname: HearthStorageRepaired, eval_time: 70m}
      - alertname: HearthValuesLost
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, node: n2}
            exp_annotations:
              summary: n2 has 2 corrupt values that no member could supply.
              runbook: docs/operations/alerts.md#hearthvalueslost

  - name: 2 % of requests fail and 25 % of data requests are slow, across both APIs
    interval: 15s
    input_series:
      - {series: 'hearth_http_responses_total{node="n1", class="ok"}', values: 0+98x300}
      - {series: 'hearth_http_responses_total{node="n1", class="5xx"}', values: 0+2x300}
      - series: 'hearth_http_request_duration_seconds_bucket{node="n1", route="/age", le="0.1024"}'
        values: 0+45x300
      - series: 'hearth_http_request_duration_seconds_count{node="n1", route="/age"}'
        values: 0+50x300
      - series: 'hearth_http_request_duration_seconds_bucket{node="n1", route="Txn", le="0.1024"}'
        values: 0+30x300
      - series: 'hearth_http_request_duration_seconds_count{node="n1", route="Txn"}'
        values: 0+50x300
      # Waiting for a lock does not count as slow.
      - series: 'hearth_http_request_duration_seconds_bucket{node="n1", route="Lock", le="0.1024"}'
        values: 0+0x300
      - series: 'hearth_http_request_duration_seconds_count{node="n1", route="Lock"}'
        values: 0+50x300
    alert_rule_test:
      - alertname: HearthErrors
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: 2% of requests failed in the last hour.
              runbook: docs/operations/alerts.md#heartherrors
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: 2% of requests failed in the last 6 hours.
              runbook: docs/operations/alerts.md#heartherrors
      - alertname: HearthSlow
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: 25% of data requests took over 102 ms in the last hour.
              runbook: docs/operations/alerts.md#hearthslow
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: 25% of data requests took over 102 ms in the last 6 hours.
              runbook: docs/operations/alerts.md#hearthslow

  - name: rejected requests and aborted responses
    interval: 15s
    input_series:
      - {series: 'hearth_http_responses_total{node="n1", class="ok"}', values: 0+90x40}
      - {series: 'hearth_http_responses_total{node="n1", class="429"}', values: 0+10x40}
      - series: 'haproxy_backend_response_errors_total{job="hearth-edge", proxy="ready"}'
        values: 0x20 4x20
      - series: 'haproxy_backend_server_aborts_total{job="hearth-edge", proxy="ready"}'
        values: 0x40
    alert_rule_test:
      - alertname: HearthOverloaded
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, node: n1}
            exp_annotations:
              summary: n1 is rejecting 10% of requests.
              runbook: docs/operations/alerts.md#hearthoverloaded
      - {alertname: HearthAbortedResponses, eval_time: 5m}
      - alertname: HearthAbortedResponses
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: warning, job: hearth-edge, proxy: ready}
            exp_annotations:
              summary: >-
                Nodes aborted 4 responses in 5 minutes. Writes without an idempotency key have an
                unknown outcome.
              runbook: docs/operations/alerts.md#hearthabortedresponses

  - name: stalled, slow and full disks
    interval: 15s
    input_series:
      - {series: 'hearth_raft_fsync_stalled{node="n1"}', values: 1x300}
      - series: 'hearth_raft_fsync_duration_seconds_bucket{node="n1", le="0.05"}'
        values: 0+90x300
      - series: 'hearth_raft_fsync_duration_seconds_bucket{node="n1", le="0.1"}'
        values: 0+100x300
      - series: 'hearth_raft_fsync_duration_seconds_bucket{node="n1", le="+Inf"}'
        values: 0+100x300
      - {series: 'hearth_store_disk_free_bytes{node="n1"}', values: 10e9-1.5e7x300}
      - {series: 'hearth_store_disk_free_bytes{node="n2"}', values: 2e8x300}
      - {series: 'hearth_limit{node="n1", key="storage.disk_free_min"}', values: 268435456x300}
      - {series: 'hearth_limit{node="n2", key="storage.disk_free_min"}', values: 268435456x300}
    alert_rule_test:
      - alertname: HearthDiskStalled
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: critical, node: n1}
            exp_annotations:
              summary: Log fsync is stalled on n1.
              runbook: docs/operations/alerts.md#hearthdiskstalled
      - alertname: HearthDiskSlow
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: warning, node: n1}
            exp_annotations:
              summary: The p99 fsync latency is 95ms on n1.
              runbook: docs/operations/alerts.md#hearthdiskslow
      - alertname: HearthDiskFull
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: critical, node: n2}
            exp_annotations:
              summary: >-
                n2 has 190.7MiB of free disk space. Unless a quorum has space, writes that grow the
                data are rejected.
              runbook: docs/operations/alerts.md#hearthdiskfull
          - exp_labels: {severity: warning, node: n1}
            exp_annotations:
              summary: The disk on n1 will be full within 4 hours.
              runbook: docs/operations/alerts.md#hearthdiskfull

  - name: a node approaches its resource limits
    interval: 15s
    input_series:
      - {series: 'hearth_store_bytes{node="n1"}', values: 3865470600x200}
      - {series: 'hearth_limit{node="n1", key="storage.data_bytes_max"}', values: 4294967296x200}
      - {series: 'hearth_store_memory_bytes{node="n1"}', values: 996147200x200}
      - {series: 'hearth_limit{node="n1", key="storage.memory_bytes_max"}', values: 1073741824x200}
      - {series: 'hearth_store_idempotency_bytes{node="n1"}', values: 950000x200}
      - {series: 'hearth_limit{node="n1", key="idempotency.bytes_max"}', values: 1000000x200}
      - {series: 'hearth_store_checkpoint_timestamp_seconds{node="n1"}', values: 0x200}
      - {series: 'hearth_raft_applied_index{node="n1"}', values: 10x200}
      - {series: 'hearth_raft_snapshot_index{node="n1"}', values: 9x200}
      - {series: 'hearth_log_lines_dropped_total{node="n1", output="file"}', values: 0x150 3x50}
      - {series: 'process_open_fds{node="n1", job="hearth"}', values: 900x200}
      - {series: 'process_max_fds{node="n1", job="hearth"}', values: 1000x200}
    alert_rule_test:
      - alertname: HearthStoreFull
        eval_time: 40m
        exp_alerts:
          - exp_labels: {severity: warning, node: n1}
            exp_annotations:
              summary: n1 holds 3.6GiB of data, over 90 % of storage.data_bytes_max.
              runbook: docs/operations/alerts.md#hearthstorefull
      - alertname: HearthMemoryQuotaFull
        eval_time: 40m
        exp_alerts:
          - exp_labels: {severity: warning, node: n1}
            exp_annotations:
              summary: >-
                The data on n1 takes 950MiB of memory, over 90 % of storage.memory_bytes_max.
              runbook: docs/operations/alerts.md#hearthmemoryquotafull
      - alertname: HearthIdempotencyTableFull
        eval_time: 40m
        exp_alerts:
          - exp_labels: {severity: warning, node: n1}
            exp_annotations:
              summary: >-
                The idempotency table is nearly full. Writes with an idempotency key will soon be
                rejected.
              runbook: docs/operations/alerts.md#hearthidempotencytablefull
      - alertname: HearthCheckpointOld
        eval_time: 40m
        exp_alerts:
          - exp_labels: {severity: warning, node: n1}
            exp_annotations:
              summary: n1 wrote its last checkpoint 40m 0s ago. Its Raft log is growing.
              runbook: docs/operations/alerts.md#hearthcheckpointold
      - alertname: HearthLogLinesDropped
        eval_time: 40m
        exp_alerts:
          - exp_labels: {severity: warning, node: n1, output: file}
            exp_annotations:
              summary: n1 dropped 3 log lines.
              runbook: docs/operations/alerts.md#hearthloglinesdropped
      - alertname: HearthFileDescriptorsHigh
        eval_time: 40m
        exp_alerts:
          - exp_labels: {severity: warning, node: n1, job: hearth}
            exp_annotations:
              summary: n1 is using 90% of its file descriptor limit.
              runbook: docs/operations/alerts.md#hearthfiledescriptorshigh

  - name: a new cluster has time for its first backup, and one node with a backup suffices
    interval: 1m
    input_series:
      - {series: 'hearth_backup_overdue{node="n1"}', values: 1x140}
      - {series: 'hearth_backup_overdue{node="n2"}', values: 1x5 0x119 1x14}
    alert_rule_test:
      - {alertname: HearthBackupOld, eval_time: 5m}
      - {alertname: HearthBackupOld, eval_time: 130m}
      - alertname: HearthBackupOld
        eval_time: 140m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: The cluster has no recent backup.
              runbook: docs/operations/alerts.md#hearthbackupold

  - name: a short history raises an alert until it has its retention again
    interval: 1m
    input_series:
      - {series: 'hearth_history_shortfall_seconds{node="n1"}', values: 0x9 7200x19 0x10}
      - {series: 'hearth_history_shortfall_seconds{node="n2"}', values: 0x9 7199x19 0x10}
    alert_rule_test:
      - {alertname: HearthHistoryShort, eval_time: 12m}
      - alertname: HearthHistoryShort
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: >-
                The history is 2h 0m 0s shorter than history.retention, so older mistakes cannot be
                undone.
              runbook: docs/operations/alerts.md#hearthhistoryshort
      - {alertname: HearthHistoryShort, eval_time: 35m}

  - name: a damaged history raises an alert unless it is repaired soon, and so does a compaction during a hold
    interval: 1m
    input_series:
      - {series: 'hearth_history_damaged_revision{node="n1"}', values: 12345678x19 0x80}
      - {series: 'hearth_history_damaged_revision{node="n2"}', values: 0x9 7x2 0x80}
      - {series: 'hearth_history_held_compactions_total{node="n1"}', values: 0x19 1x80}
    alert_rule_test:
      - alertname: HearthHistoryDamaged
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, node: n1}
            exp_annotations:
              summary: >-
                n1 cannot read some changes up to revision 12345678, and has not fetched them from
                another member yet.
              runbook: docs/operations/alerts.md#hearthhistorydamaged
      - {alertname: HearthHistoryDamaged, eval_time: 25m}
      - {alertname: HearthHoldOverridden, eval_time: 12m}
      - alertname: HearthHoldOverridden
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: The history was compacted during a hold, so its oldest changes are gone.
              runbook: docs/operations/alerts.md#hearthholdoverridden
      - {alertname: HearthHoldOverridden, eval_time: 90m}

  - name: clocks raise an alert if they differ from each other, not from the cluster clock
    interval: 1m
    input_series:
      - {series: 'hearth_clock_offset_seconds{node="n1"}', values: 3600x30}
      - {series: 'hearth_clock_offset_seconds{node="n2"}', values: 3600.5x14 3900x15}
      - {series: 'hearth_clock_offset_seconds{node="n3"}', values: _x19 NaN NaN NaN NaN NaN NaN NaN NaN}
    alert_rule_test:
      - {alertname: HearthClocksDisagree, eval_time: 12m}
      - alertname: HearthClocksDisagree
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: The clocks of the nodes differ by 5m 0s.
              runbook: docs/operations/alerts.md#hearthclocksdisagree

  # The test clock starts at Unix time 0.
  - name: only expiring certificates raise alerts
    interval: 1m
    input_series:
      - series: 'hearth_certificate_expiry_timestamp_seconds{node="n1", key="security.tls_cert"}'
        values: 2592300x20
      - series: 'hearth_certificate_expiry_timestamp_seconds{node="n2", key="security.tls_cert"}'
        values: 259500x20
      - series: 'hearth_certificate_expiry_timestamp_seconds{node="n2", key="security.client_ca"}'
        values: 315360000x20
    alert_rule_test:
      - alertname: HearthCertificateExpiring
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: warning, node: n2, key: security.tls_cert}
            exp_annotations:
              summary: The certificate in security.tls_cert on n2 expires in 3d 0h 4m 0s.
              runbook: docs/operations/alerts.md#hearthcertificateexpiring
      - alertname: HearthCertificateExpiring
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, node: n1, key: security.tls_cert}
            exp_annotations:
              summary: The certificate in security.tls_cert on n1 expires in 29d 23h 55m 0s.
              runbook: docs/operations/alerts.md#hearthcertificateexpiring
          - exp_labels: {severity: warning, node: n2, key: security.tls_cert}
            exp_annotations:
              summary: The certificate in security.tls_cert on n2 expires in 2d 23h 55m 0s.
              runbook: docs/operations/alerts.md#hearthcertificateexpiring
          - exp_labels: {severity: critical, node: n2, key: security.tls_cert}
            exp_annotations:
              summary: The certificate in security.tls_cert on n2 expires in 2d 23h 55m 0s.
              runbook: docs/operations/alerts.md#hearthcertificateexpiring

  - name: a background task is restarted once
    interval: 1m
    input_series:
      - {series: 'hearth_task_restarts_total{node="n1", component="store"}', values: 0x5 1x70}
    alert_rule_test:
      - {alertname: HearthTaskRestarted, eval_time: 3m}
      - alertname: HearthTaskRestarted
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, node: n1, component: store}
            exp_annotations:
              summary: A background task of n1 panicked, and was restarted.
              runbook: docs/operations/alerts.md#hearthtaskrestarted
      - {alertname: HearthTaskRestarted, eval_time: 70m}

  - name: two clusters in one job, a failing backup and an expiring token
    interval: 1m
    input_series:
      - {series: 'hearth_cluster_info{node="n1", cluster_id="a"}', values: 1x70}
      - {series: 'hearth_cluster_info{node="n2", cluster_id="a"}', values: 1x70}
      - {series: 'hearth_cluster_info{node="n3", cluster_id="b"}', values: _x5 1x65}
      - {series: 'hearth_raft_foreign_calls_total{node="n3"}', values: 0x5 9x65}
      - {series: 'hearth_backup_failing{node="n2"}', values: 0x5 1x65}
      - {series: 'hearth_token_expiry_timestamp_seconds{node="n1", name="shop"}', values: 90300x70}
      - {series: 'hearth_token_expiry_timestamp_seconds{node="n1", name="ci"}', values: 9000000x70}
    alert_rule_test:
      - {alertname: HearthMultipleClusters, eval_time: 3m}
      - alertname: HearthMultipleClusters
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: The nodes belong to 2 different clusters. Clients may see different data.
              runbook: docs/operations/alerts.md#hearthmultipleclusters
      - {alertname: HearthForeignMember, eval_time: 20m}
      - alertname: HearthForeignMember
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: warning, node: n3}
            exp_annotations:
              summary: A node of another cluster calls n3 as one of its members.
              runbook: docs/operations/alerts.md#hearthforeignmember
      - {alertname: HearthBackupFailing, eval_time: 3m}
      - alertname: HearthBackupFailing
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, node: n2}
            exp_annotations:
              summary: The scheduled backup on n2 is failing.
              runbook: docs/operations/alerts.md#hearthbackupfailing
      - alertname: HearthTokenExpiring
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: warning, name: shop}
            exp_annotations:
              summary: The token shop expires in 1d 0h 0m 0s.
              runbook: docs/operations/alerts.md#hearthtokenexpiring

  - name: the attempts of one queue fail, another has a few failures, and a third is paused
    interval: 1m
    input_series:
      - {series: 'hearth_queue_attempts_total{node="n1", queue="mail", outcome="completed"}', values: 0+9x20 180x60}
      - {series: 'hearth_queue_attempts_total{node="n1", queue="mail", outcome="retried"}', values: 0x20 9+9x60}
      - {series: 'hearth_queue_attempts_total{node="n1", queue="ok", outcome="completed"}', values: 0+9x80}
      - {series: 'hearth_queue_attempts_total{node="n1", queue="ok", outcome="retried"}', values: 0+2x80}
      - {series: 'hearth_queue_paused{node="n1", queue="held"}', values: 1x80}
      - {series: 'hearth_queue_overdue_seconds{node="n1", queue="held"}', values: 0+60x80}
    alert_rule_test:
      - {alertname: HearthAttemptsFailing, eval_time: 25m}
      - alertname: HearthAttemptsFailing
        eval_time: 40m
        exp_alerts:
          - exp_labels: {severity: warning, queue: mail}
            exp_annotations:
              summary: Most attempts in the queue mail fail.
              runbook: docs/operations/alerts.md#hearthattemptsfailing
      - {alertname: HearthQueueStalled, eval_time: 40m}
      - {alertname: HearthQueuePaused, eval_time: 40m}
      - alertname: HearthQueuePaused
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: warning, queue: held}
            exp_annotations:
              summary: The queue held has been paused for over an hour.
              runbook: docs/operations/alerts.md#hearthqueuepaused

  - name: interrupted jobs wait in one queue, have run in another, and are paused in a third
    interval: 1m
    input_series:
      - {series: 'hearth_queue_interrupted_jobs{node="n1", queue="mail"}', values: 0x4 2x20}
      - {series: 'hearth_queue_interrupted_jobs{node="n1", queue="ok"}', values: 1x5 0x19}
      - {series: 'hearth_queue_interrupted_jobs{node="lagging", queue="ok"}', values: 1x25}
      - {series: 'hearth_queue_interrupted_jobs{node="n1", queue="held"}', values: 1x25}
      - {series: 'hearth_queue_paused{node="n1", queue="held"}', values: 1x25}
    alert_rule_test:
      - {alertname: HearthJobsInterrupted, eval_time: 14m}
      - alertname: HearthJobsInterrupted
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning, queue: mail}
            exp_annotations:
              summary: Interrupted jobs of the queue mail have waited for ten minutes.
              runbook: docs/operations/alerts.md#hearthjobsinterrupted

  - name: one schedule is overdue and one is ahead, while others look so only on a lagging node
    interval: 1m
    input_series:
      - {series: 'hearth_raft_applied_index{node="n1"}', values: 1x20}
      - {series: 'hearth_raft_applied_index{node="n2"}', values: 1x20}
      - {series: 'hearth_raft_applied_index{node="lagging"}', values: 1x20}
      - {series: 'hearth_schedule_next_slot_timestamp_seconds{node="n1", schedule="late"}', values: 600x20}
      - {series: 'hearth_schedule_next_slot_timestamp_seconds{node="n2", schedule="late"}', values: 600x20}
      - {series: 'hearth_schedule_ahead_seconds{node="n1", schedule="early"}', values: 0x10 86400x9}
      - {series: 'hearth_schedule_ahead_seconds{node="n2", schedule="early"}', values: 0x10 86400x9}
      - {series: 'hearth_schedule_ahead_seconds{node="lagging", schedule="early"}', values: 0x20}
      - {series: 'hearth_schedule_next_slot_timestamp_seconds{node="n1", schedule="ok"}', values: 60+60x20}
      - {series: 'hearth_schedule_next_slot_timestamp_seconds{node="n2", schedule="ok"}', values: 60+60x20}
      - {series: 'hearth_schedule_next_slot_timestamp_seconds{node="lagging", schedule="ok"}', values: 60x20}
      - {series: 'hearth_schedule_next_slot_timestamp_seconds{node="lagging", schedule="removed"}', values: 60x20}
      - {series: 'hearth_schedule_ahead_seconds{node="lagging", schedule="repaired"}', values: 86400x20}
    alert_rule_test:
      - {alertname: HearthScheduleStalled, eval_time: 15m}
      - alertname: HearthScheduleStalled
        eval_time: 17m
        exp_alerts:
          - exp_labels: {severity: warning, schedule: late}
            exp_annotations:
              summary: The schedule late is overdue, or a wrong clock has pushed it ahead.
              runbook: docs/operations/alerts.md#hearthschedulestalled
          - exp_labels: {severity: warning, schedule: early}
            exp_annotations:
              summary: The schedule early is overdue, or a wrong clock has pushed it ahead.
              runbook: docs/operations/alerts.md#hearthschedulestalled

  - name: jobs and an index fail, while another queue is healthy and changes its node
    interval: 1m
    input_series:
      - {series: 'hearth_queue_failed_jobs{node="n1", queue="mail"}', values: 0x20 2x20}
      - {series: 'hearth_queue_failed_jobs{node="n2", queue="mail"}', values: 0x20 2x20}
      - {series: 'hearth_queue_overdue_seconds{node="n1", queue="mail"}', values: 0x15 60+60x25}
      - {series: 'hearth_queue_overdue_seconds{node="n1", queue="ok"}', values: 0x40}
      - {series: 'hearth_queue_overdue_seconds{node="lagging", queue="ok"}', values: 0+60x40}
      - {series: 'hearth_job_active{node="n1", lock="shop/clean"}', values: 1x20 0x20}
      - {series: 'hearth_job_active{node="n1", lock="hearth/queues/ok"}', values: 1x18 0x22}
      - {series: 'hearth_job_active{node="n2", lock="hearth/queues/ok"}', values: 0x20 1x20}
      - {series: 'hearth_job_failures_total{node="n1", lock="shop/clean"}', values: 0x5 1x15 3+2x20}
      - {series: 'hearth_application_state{node="n1", state="running"}', values: 1x20 0x20}
      - {series: 'hearth_application_state{node="n1", state="blocked"}', values: 0x20 1x20}
      - {series: 'hearth_backfill_failed_rows{node="n1", backfill="handles"}', values: 0x20 2x20}
      - {series: 'hearth_backfill_failed_rows{node="n1", backfill="brief"}', values: 0x37 1x3}
      - {series: 'hearth_row_check_failed_rows{node="n1", table="users/"}', values: 0x20 1x20}
      - {series: 'hearth_indexes{node="n1", state="ready"}', values: 1x40}
      - {series: 'hearth_indexes{node="n1", state="failed"}', values: 0x20 1x20}
    alert_rule_test:
      - {alertname: HearthJobsFailed, eval_time: 20m}
      - alertname: HearthJobsFailed
        eval_time: 40m
        exp_alerts:
          - exp_labels: {severity: warning, queue: mail}
            exp_annotations:
              summary: The queue mail has failed jobs.
              runbook: docs/operations/alerts.md#hearthjobsfailed
      - {alertname: HearthQueueStalled, eval_time: 20m}
      - alertname: HearthQueueStalled
        eval_time: 40m
        exp_alerts:
          - exp_labels: {severity: warning, queue: mail}
            exp_annotations:
              summary: A job of the queue mail has been due for over ten minutes.
              runbook: docs/operations/alerts.md#hearthqueuestalled
      - {alertname: HearthJobNotRunning, eval_time: 20m}
      - alertname: HearthJobNotRunning
        eval_time: 40m
        exp_alerts:
          - exp_labels: {severity: warning, lock: shop/clean}
            exp_annotations:
              summary: No node runs shop/clean.
              runbook: docs/operations/alerts.md#hearthjobnotrunning
      - {alertname: HearthJobFailing, eval_time: 20m}
      - alertname: HearthJobFailing
        eval_time: 40m
        exp_alerts:
          - exp_labels: {severity: warning, lock: shop/clean}
            exp_annotations:
              summary: The job shop/clean keeps failing.
              runbook: docs/operations/alerts.md#hearthjobfailing
      - {alertname: HearthApplicationDown, eval_time: 20m}
      - alertname: HearthApplicationDown
        eval_time: 40m
        exp_alerts:
          - exp_labels: {severity: critical, node: n1, state: blocked}
            exp_annotations:
              summary: 'The application does not run on n1: blocked.'
              runbook: docs/operations/alerts.md#hearthapplicationdown
      - {alertname: HearthBackfillFailing, eval_time: 20m}
      - alertname: HearthBackfillFailing
        eval_time: 40m
        exp_alerts:
          - exp_labels: {severity: warning, backfill: handles}
            exp_annotations:
              summary: The backfill handles cannot fill some rows.
              runbook: docs/operations/alerts.md#hearthbackfillfailing
      - {alertname: HearthRowCheckFailed, eval_time: 20m}
      - alertname: HearthRowCheckFailed
        eval_time: 40m
        exp_alerts:
          - exp_labels: {severity: warning, table: users/}
            exp_annotations:
              summary: A new release fails on some rows of users/, and is not ready.
              runbook: docs/operations/alerts.md#hearthrowcheckfailed
      - {alertname: HearthIndexBuildFailed, eval_time: 20m}
      - alertname: HearthIndexBuildFailed
        eval_time: 40m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: An index could not be built. The nodes that declare it are not ready.
              runbook: docs/operations/alerts.md#hearthindexbuildfailed
