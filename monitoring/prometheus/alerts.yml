# `severity` critical: requests fail or data is in danger, now. warning: it will come to that, or something
# is lost that can be spared. Each alert's runbook says what to do.
groups:
  - name: hearth-cluster
    rules:
      - alert: HearthNoQuorum
        expr: job:hearth_raft_voters:spare < 0 or absent(hearth_raft_voters_reachable)
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: No leader reaches a majority of the voters. Writes and linearizable reads fail.
          runbook: docs/operations.md#hearthnoquorum

      - alert: HearthMultipleClusters
        expr: count(count by (cluster_id) (hearth_cluster_info)) > 1
        labels: {severity: critical}
        annotations:
          summary: 'The nodes belong to {{ $value }} different clusters. Clients may see different data.'
          runbook: docs/operations.md#hearthmultipleclusters

      - alert: HearthQuorumAtRisk
        expr: job:hearth_raft_voters:spare == 0 and on () max(hearth_raft_voters) > 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: One more voter lost, and writes stop.
          runbook: docs/operations.md#hearthquorumatrisk

      - alert: HearthNodeDown
        expr: min by (peer) (hearth_raft_peer_reachable) == 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: 'The leader does not reach {{ $labels.peer }}.'
          runbook: docs/operations.md#hearthnodedown

      - alert: HearthNotScraped
        expr: up == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Prometheus gets no metrics from {{ $labels.instance }} ({{ $labels.job }}).'
          runbook: docs/operations.md#hearthnotscraped

      - alert: HearthElections
        expr: changes(max(hearth_raft_term)[15m:15s]) >= 3
        labels: {severity: warning}
        annotations:
          summary: 'The leader changed {{ $value }} times within 15 minutes.'
          runbook: docs/operations.md#hearthelections

      - alert: HearthReplicationLag
        expr: max by (peer) (hearth_raft_replication_lag) > 10000 and on (peer) max by (peer) (hearth_raft_peer_reachable) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.peer }} lacks {{ $value }} entries of the log.'
          runbook: docs/operations.md#hearthreplicationlag

      # Compares the nodes that have applied the same, and most: a pause in the writes is enough.
      - alert: HearthStatesDiffer
        expr: |
          max(hearth_store_state_hash and on (node) hearth_raft_applied_index == on () group_left () max(hearth_raft_applied_index))
            != min(hearth_store_state_hash and on (node) hearth_raft_applied_index == on () group_left () max(hearth_raft_applied_index))
        keep_firing_for: 1h
        labels: {severity: critical}
        annotations:
          summary: Nodes that applied the same entries hold different data.
          runbook: docs/operations.md#hearthstatesdiffer
      # The members compare all that they hold, every cluster.verify_interval.
      - alert: HearthStatesDiffer
        expr: sum(increase(hearth_store_verifications_total{result="different"}[1h])) > 0
        labels: {severity: critical, found_by: comparison}
        annotations:
          summary: The members compared their data, and it is not the same.
          runbook: docs/operations.md#hearthstatesdiffer

      - alert: HearthNodeQuarantined
        expr: hearth_store_quarantined == 1
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.node }} holds wrong data and has taken itself out of service.'
          runbook: docs/operations.md#hearthnodequarantined

      - alert: HearthNotVerified
        expr: time() - (max(hearth_store_verified_timestamp_seconds) > 0) > 86400
        labels: {severity: warning}
        annotations:
          summary: 'Since {{ $value | humanizeDuration }} no comparison found all members equal.'
          runbook: docs/operations.md#hearthnotverified

  - name: hearth-requests
    rules:
      # Burn rates of the error budget over two windows each: 2 % of a month's budget in an hour, 5 % in six.
      - alert: HearthErrors
        expr: job:hearth_http_errors:ratio_rate1h > 14.4 * 0.001 and job:hearth_http_errors:ratio_rate5m > 14.4 * 0.001
        labels: {severity: critical}
        annotations:
          summary: '{{ $value | humanizePercentage }} of the requests of the last hour failed.'
          runbook: docs/operations.md#heartherrors
      - alert: HearthErrors
        expr: job:hearth_http_errors:ratio_rate6h > 6 * 0.001 and job:hearth_http_errors:ratio_rate30m > 6 * 0.001
        labels: {severity: warning}
        annotations:
          summary: '{{ $value | humanizePercentage }} of the requests of the last 6 hours failed.'
          runbook: docs/operations.md#heartherrors

      - alert: HearthSlow
        expr: job:hearth_http_slow:ratio_rate1h > 14.4 * 0.01 and job:hearth_http_slow:ratio_rate5m > 14.4 * 0.01
        labels: {severity: critical}
        annotations:
          summary: '{{ $value | humanizePercentage }} of the last hour''s requests about data took over 102 ms.'
          runbook: docs/operations.md#hearthslow
      - alert: HearthSlow
        expr: job:hearth_http_slow:ratio_rate6h > 6 * 0.01 and job:hearth_http_slow:ratio_rate30m > 6 * 0.01
        labels: {severity: warning}
        annotations:
          summary: '{{ $value | humanizePercentage }} of the last 6 hours'' requests about data took over 102 ms.'
          runbook: docs/operations.md#hearthslow

      - alert: HearthOverloaded
        expr: |
          sum by (node) (rate(hearth_http_responses_total{class="429"}[5m]))
            / sum by (node) (rate(hearth_http_responses_total[5m])) > 0.05
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.node }} refuses {{ $value | humanizePercentage }} of its requests.'
          runbook: docs/operations.md#hearthoverloaded

      - alert: HearthEdgeBrokenAnswers
        expr: |
          sum by (proxy) (increase(haproxy_backend_response_errors_total[5m]))
            + sum by (proxy) (increase(haproxy_backend_server_aborts_total[5m])) > 0
        labels: {severity: warning}
        annotations:
          summary: 'Nodes broke off {{ $value | printf "%.0f" }} answers within 5 minutes. Writes without an idempotency key have an unknown outcome.'
          runbook: docs/operations.md#hearthedgebrokenanswers

  - name: hearth-storage
    rules:
      - alert: HearthDiskStalled
        expr: hearth_raft_fsync_stalled == 1
        labels: {severity: critical}
        annotations:
          summary: 'The disk of {{ $labels.node }} does not answer.'
          runbook: docs/operations.md#hearthdiskstalled

      - alert: HearthDiskSlow
        expr: node:hearth_raft_fsync_seconds:p99_5m > 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'One fsync in a hundred takes {{ $value | humanizeDuration }} on {{ $labels.node }}.'
          runbook: docs/operations.md#hearthdiskslow

      - alert: HearthDiskFull
        expr: |
          hearth_store_disk_free_bytes < on (node) hearth_limit{key="storage.disk_free_min"}
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.node }} has {{ $value | humanize1024 }}B of disk left. Writes that grow the data are refused while it leads.'
          runbook: docs/operations.md#hearthdiskfull
      - alert: HearthDiskFull
        expr: predict_linear(hearth_store_disk_free_bytes[1h], 4 * 3600) < 0 and hearth_store_disk_free_bytes < 20e9
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The disk of {{ $labels.node }} will be full within 4 hours.'
          runbook: docs/operations.md#hearthdiskfull

      - alert: HearthStoreFull
        expr: hearth_store_bytes > on (node) 0.9 * hearth_limit{key="storage.data_bytes_max"}
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.node }} holds {{ $value | humanize1024 }}B of data, over 90 % of storage.data_bytes_max.'
          runbook: docs/operations.md#hearthstorefull

      - alert: HearthCheckpointOld
        expr: |
          time() - hearth_store_checkpoint_timestamp_seconds > 900
            and on (node) hearth_raft_applied_index > on (node) hearth_raft_snapshot_index
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.node }} wrote its last checkpoint {{ $value | humanizeDuration }} ago. Its log grows.'
          runbook: docs/operations.md#hearthcheckpointold

      - alert: HearthBackupFailing
        expr: hearth_backup_failing == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'The scheduled backup on {{ $labels.node }} is failing.'
          runbook: docs/operations.md#hearthbackupfailing

      - alert: HearthBackupOld
        expr: |
          min(hearth_backup_age_seconds) > 2 * max(hearth_limit{key="backup.interval"})
            and on () max(hearth_limit{key="backup.interval"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The newest scheduled backup is {{ $value | humanizeDuration }} old.'
          runbook: docs/operations.md#hearthbackupold

  - name: hearth-process
    rules:
      - alert: HearthCertificateEnds
        expr: hearth_certificate_expiry_timestamp_seconds - time() < 3 * 86400
        labels: {severity: critical}
        annotations:
          summary: 'The certificate of {{ $labels.key }} of {{ $labels.node }} ends in {{ $value | humanizeDuration }}.'
          runbook: docs/operations.md#hearthcertificateends
      - alert: HearthCertificateEnds
        expr: hearth_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        labels: {severity: warning}
        annotations:
          summary: 'The certificate of {{ $labels.key }} of {{ $labels.node }} ends in {{ $value | humanizeDuration }}.'
          runbook: docs/operations.md#hearthcertificateends

      # The delay excludes short-lived tokens.
      - alert: HearthTokenExpiring
        expr: min by (name) (hearth_token_expiry_timestamp_seconds) - time() < 7 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: 'The token {{ $labels.name }} expires in {{ $value | humanizeDuration }}.'
          runbook: docs/operations.md#hearthtokenexpiring

      - alert: HearthAnswersFull
        # One principal may use only 0.75 of the table.
        expr: hearth_store_idempotency_bytes > on (node) 0.65 * hearth_limit{key="idempotency.bytes_max"}
        labels: {severity: warning}
        annotations:
          summary: 'Soon writes with idempotency keys are refused, because there is no memory for more answers.'
          runbook: docs/operations.md#hearthanswersfull

      - alert: HearthLogLinesDropped
        expr: increase(hearth_log_lines_dropped_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.node }} lost {{ $value | printf "%.0f" }} lines of its log.'
          runbook: docs/operations.md#hearthloglinesdropped

      - alert: HearthFilesRunOut
        expr: process_open_fds{job="hearth"} / process_max_fds{job="hearth"} > 0.8
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.node }} has {{ $value | humanizePercentage }} of its open files in use.'
          runbook: docs/operations.md#hearthfilesrunout
