# Severity `critical`: requests are failing or data is at risk now.
# Severity `warning`: a failure is likely, or redundancy or a non-essential function has been lost.
# Each alert links to its runbook.
#
# Each cluster is one scrape job, so every aggregation and join keeps the label `job`. Metrics that
# other programs also export are selected by the job's name, which must contain `hearth`.
#
# Joins include `instance`, because a node that changes its address has two sets of series for a while.
groups:
  - name: hearth-cluster
    rules:
      # Service discovery may drop all targets of a stopped cluster, which leaves no `up` series.
      # Only its past samples show that it existed.
      - alert: HearthNoQuorum
        expr: |
          job:hearth_raft_voters:failure_tolerance < 0
            or (group by (job) (present_over_time(hearth_raft_voters_reachable[1d]))
              unless on (job) hearth_raft_voters_reachable)
            or absent_over_time(hearth_raft_voters_reachable[1d])
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: No leader can reach a quorum. Writes and linearizable reads are failing.
          runbook: docs/operations/alerts.md#hearthnoquorum

      - alert: HearthMultipleClusters
        expr: count by (job) (count by (job, cluster_id) (hearth_cluster_info)) > 1
        labels: {severity: critical}
        annotations:
          summary: >-
            The nodes belong to {{ $value }} different clusters. Clients may see different data.
          runbook: docs/operations/alerts.md#hearthmultipleclusters

      - alert: HearthForeignMember
        expr: increase(hearth_raft_foreign_calls_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: A node of another cluster calls {{ $labels.node }} as one of its members.
          runbook: docs/operations/alerts.md#hearthforeignmember

      - alert: HearthQuorumAtRisk
        expr: |
          job:hearth_raft_voters:failure_tolerance == 0
            and on (job) max by (job) (hearth_raft_voters) > 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The cluster will lose quorum if one more voter fails.
          runbook: docs/operations/alerts.md#hearthquorumatrisk

      - alert: HearthNodeDown
        expr: min by (job, peer) (hearth_raft_peer_reachable) == 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: The leader cannot reach {{ $labels.peer }}.
          runbook: docs/operations/alerts.md#hearthnodedown

      - alert: HearthNotScraped
        expr: up{job=~".*hearth.*"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Prometheus cannot scrape {{ $labels.instance }} ({{ $labels.job }}).
          runbook: docs/operations/alerts.md#hearthnotscraped

      - alert: HearthElections
        expr: changes(max by (job) (hearth_raft_term)[15m:15s]) >= 3
        labels: {severity: warning}
        annotations:
          summary: The leader changed {{ $value }} times in 15 minutes.
          runbook: docs/operations/alerts.md#hearthelections

      - alert: HearthReplicationLag
        expr: |
          max by (job, peer) (hearth_raft_replication_lag) > 10000
            and on (job, peer) max by (job, peer) (hearth_raft_peer_reachable) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.peer }} is {{ $value }} log entries behind the leader.'
          runbook: docs/operations/alerts.md#hearthreplicationlag

      # Compares the nodes at the highest applied index. A pause in writes lets all nodes reach it.
      - alert: HearthStatesDiffer
        expr: |
          max by (job) (hearth_store_state_hash and on (job, instance, node)
              hearth_raft_applied_index
                == on (job) group_left () max by (job) (hearth_raft_applied_index))
            != min by (job) (hearth_store_state_hash and on (job, instance, node)
              hearth_raft_applied_index
                == on (job) group_left () max by (job) (hearth_raft_applied_index))
        keep_firing_for: 1h
        labels: {severity: critical}
        annotations:
          summary: Nodes at the same applied index have different state hashes.
          runbook: docs/operations/alerts.md#hearthstatesdiffer
      # The members compare hashes of their entire state every cluster.verify_interval.
      - alert: HearthStatesDiffer
        expr: sum by (job) (increase(hearth_store_verifications_total{result="different"}[1h])) > 0
        labels: {severity: critical, found_by: comparison}
        annotations:
          summary: The periodic hash check found a mismatch between members.
          runbook: docs/operations/alerts.md#hearthstatesdiffer

      - alert: HearthNodeQuarantined
        expr: hearth_store_quarantined == 1
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.node }} has inconsistent data and has taken itself out of service.'
          runbook: docs/operations/alerts.md#hearthnodequarantined

      # The counter may be above 0 from the start, which increase() would miss.
      - alert: HearthStorageRepaired
        expr: |
          hearth_storage_repairs_total > 0
            unless hearth_storage_repairs_total == hearth_storage_repairs_total offset 1h
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.node }} has repaired damaged files. Its disk may be failing.'
          runbook: docs/operations/alerts.md#hearthstoragerepaired

      - alert: HearthValuesLost
        expr: hearth_storage_lost_values > 0
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.node }} has {{ $value }} corrupt values that no member could supply.'
          runbook: docs/operations/alerts.md#hearthvalueslost

      - alert: HearthHistoryDamaged
        expr: hearth_history_damaged_revision > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.node }} cannot read some changes up to revision {{ $value | printf "%.0f" }},
            and has not fetched them from another member yet.
          runbook: docs/operations/alerts.md#hearthhistorydamaged

      - alert: HearthNotVerified
        expr: time() - (max by (job) (hearth_store_verified_timestamp_seconds) > 0) > 86400
        labels: {severity: warning}
        annotations:
          summary: No hash check has passed on all members for {{ $value | humanizeDuration }}.
          runbook: docs/operations/alerts.md#hearthnotverified

  - name: hearth-requests
    rules:
      # Multiwindow burn rates: 2 % of the monthly error budget in one hour, or 5 % in six hours.
      # The minimum count keeps a single bad request from paging anyone if there is little traffic.
      - alert: HearthErrors
        expr: |
          job:hearth_http_errors:ratio_rate1h > 14.4 * 0.001
            and job:hearth_http_errors:ratio_rate5m > 14.4 * 0.001
            and job:hearth_http_errors:increase6h >= 10
        labels: {severity: critical}
        annotations:
          summary: '{{ $value | humanizePercentage }} of requests failed in the last hour.'
          runbook: docs/operations/alerts.md#heartherrors
      - alert: HearthErrors
        expr: |
          job:hearth_http_errors:ratio_rate6h > 6 * 0.001
            and job:hearth_http_errors:ratio_rate30m > 6 * 0.001
            and job:hearth_http_errors:increase6h >= 10
        labels: {severity: warning}
        annotations:
          summary: '{{ $value | humanizePercentage }} of requests failed in the last 6 hours.'
          runbook: docs/operations/alerts.md#heartherrors

      - alert: HearthSlow
        expr: |
          job:hearth_http_slow:ratio_rate1h > 14.4 * 0.01
            and job:hearth_http_slow:ratio_rate5m > 14.4 * 0.01
            and job:hearth_http_slow:increase6h >= 10
        labels: {severity: critical}
        annotations:
          summary: >-
            {{ $value | humanizePercentage }} of data requests took over 102 ms in the last hour.
          runbook: docs/operations/alerts.md#hearthslow
      - alert: HearthSlow
        expr: |
          job:hearth_http_slow:ratio_rate6h > 6 * 0.01
            and job:hearth_http_slow:ratio_rate30m > 6 * 0.01
            and job:hearth_http_slow:increase6h >= 10
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $value | humanizePercentage }} of data requests took over 102 ms in the last 6 hours.
          runbook: docs/operations/alerts.md#hearthslow

      - alert: HearthOverloaded
        expr: |
          sum by (job, node) (rate(hearth_http_responses_total{class="429"}[5m]))
            / sum by (job, node) (rate(hearth_http_responses_total[5m])) > 0.05
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.node }} is rejecting {{ $value | humanizePercentage }} of requests.'
          runbook: docs/operations/alerts.md#hearthoverloaded

      - alert: HearthAbortedResponses
        expr: |
          sum by (job, proxy) (
              increase(haproxy_backend_response_errors_total{job=~".*hearth.*"}[5m]))
            + sum by (job, proxy) (
              increase(haproxy_backend_server_aborts_total{job=~".*hearth.*"}[5m])) > 0
        labels: {severity: warning}
        annotations:
          summary: >-
            Nodes aborted {{ $value | printf "%.0f" }} responses in 5 minutes. Writes without an
            idempotency key have an unknown outcome.
          runbook: docs/operations/alerts.md#hearthabortedresponses

  - name: hearth-storage
    rules:
      - alert: HearthDiskStalled
        expr: hearth_raft_fsync_stalled == 1
        labels: {severity: critical}
        annotations:
          summary: Log fsync is stalled on {{ $labels.node }}.
          runbook: docs/operations/alerts.md#hearthdiskstalled

      - alert: HearthDiskSlow
        expr: node:hearth_raft_fsync_seconds:p99_5m > 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The p99 fsync latency is {{ $value | humanizeDuration }} on {{ $labels.node }}.
          runbook: docs/operations/alerts.md#hearthdiskslow

      - alert: HearthDiskFull
        expr: |
          hearth_store_disk_free_bytes
            < on (job, instance, node) hearth_limit{key="storage.disk_free_min"}
        labels: {severity: critical}
        annotations:
          summary: >-
            {{ $labels.node }} has {{ $value | humanize1024 }}B of free disk space. Unless a quorum
            has space, writes that grow the data are rejected.
          runbook: docs/operations/alerts.md#hearthdiskfull
      - alert: HearthDiskFull
        expr: |
          predict_linear(hearth_store_disk_free_bytes[1h], 4 * 3600) < 0
            and hearth_store_disk_free_bytes < 20e9
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The disk on {{ $labels.node }} will be full within 4 hours.
          runbook: docs/operations/alerts.md#hearthdiskfull

      - alert: HearthStoreFull
        expr: |
          hearth_store_bytes
            > on (job, instance, node) 0.9 * hearth_limit{key="storage.data_bytes_max"}
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.node }} holds {{ $value | humanize1024 }}B of data, over 90 % of
            storage.data_bytes_max.
          runbook: docs/operations/alerts.md#hearthstorefull

      - alert: HearthMemoryQuotaFull
        expr: |
          hearth_store_memory_bytes
            > on (job, instance, node) 0.9 * hearth_limit{key="storage.memory_bytes_max"}
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: >-
            The data on {{ $labels.node }} takes {{ $value | humanize1024 }}B of memory, over 90 %
            of storage.memory_bytes_max.
          runbook: docs/operations/alerts.md#hearthmemoryquotafull

      - alert: HearthCheckpointOld
        expr: |
          time() - hearth_store_checkpoint_timestamp_seconds > 900
            and on (job, instance, node) hearth_raft_applied_index
              > on (job, instance, node) hearth_raft_snapshot_index
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.node }} wrote its last checkpoint {{ $value | humanizeDuration }} ago. Its
            Raft log is growing.
          runbook: docs/operations/alerts.md#hearthcheckpointold

      - alert: HearthBackupFailing
        expr: hearth_backup_failing == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The scheduled backup on {{ $labels.node }} is failing.
          runbook: docs/operations/alerts.md#hearthbackupfailing

      - alert: HearthBackupOld
        expr: min by (job) (hearth_backup_overdue) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The cluster has no recent backup.
          runbook: docs/operations/alerts.md#hearthbackupold

      - alert: HearthHistoryShort
        expr: max by (job) (hearth_history_shortfall_seconds) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            The history is {{ $value | humanizeDuration }} shorter than history.retention, so older
            mistakes cannot be undone.
          runbook: docs/operations/alerts.md#hearthhistoryshort

      - alert: HearthHoldOverridden
        expr: max by (job) (increase(hearth_history_held_compactions_total[1h])) > 0
        labels: {severity: critical}
        annotations:
          summary: The history was compacted during a hold, so its oldest changes are gone.
          runbook: docs/operations/alerts.md#hearthholdoverridden

      # A node that does not know the cluster clock yet reports NaN, which `max` and `min` ignore.
      - alert: HearthClocksDisagree
        expr: max by (job) (hearth_clock_offset_seconds) - min by (job) (hearth_clock_offset_seconds) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The clocks of the nodes differ by {{ $value | humanizeDuration }}.
          runbook: docs/operations/alerts.md#hearthclocksdisagree

  - name: hearth-application
    rules:
      - alert: HearthJobsFailed
        expr: max by (job, queue) (hearth_queue_failed_jobs) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The queue {{ $labels.queue }} has failed jobs.
          runbook: docs/operations/alerts.md#hearthjobsfailed

      # This is long before a job has used all of its attempts. One with a key never does, if the next
      # enqueue replaces it.
      - alert: HearthAttemptsFailing
        expr: |
          (sum by (job, queue) (increase(hearth_queue_attempts_total{outcome=~"retried|failed|superseded"}[15m])) >= 5)
            > sum by (job, queue) (increase(hearth_queue_attempts_total{outcome="completed"}[15m]))
          or
          (sum by (job, queue) (increase(hearth_queue_attempts_total{outcome=~"retried|superseded"}[6h])) >= 3)
            unless sum by (job, queue) (increase(hearth_queue_attempts_total{outcome="completed"}[6h])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Most attempts in the queue {{ $labels.queue }} fail.
          runbook: docs/operations/alerts.md#hearthattemptsfailing

      - alert: HearthQueuePaused
        expr: max by (job, queue) (hearth_queue_paused) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The queue {{ $labels.queue }} has been paused for over an hour.
          runbook: docs/operations/alerts.md#hearthqueuepaused

      # The minimum ignores a node that lags behind.
      - alert: HearthQueueStalled
        expr: |
          min by (job, queue) (hearth_queue_overdue_seconds) > 600
            unless max by (job, queue) (hearth_queue_paused) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A job of the queue {{ $labels.queue }} has been due for over ten minutes.
          runbook: docs/operations/alerts.md#hearthqueuestalled

      # The minimum ignores a node that lags behind.
      - alert: HearthJobsInterrupted
        expr: |
          min by (job, queue) (hearth_queue_interrupted_jobs) > 0
            unless max by (job, queue) (hearth_queue_paused) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Interrupted jobs of the queue {{ $labels.queue }} have waited for ten minutes.
          runbook: docs/operations/alerts.md#hearthjobsinterrupted

      # Most nodes must agree, so one that lags or has a wrong clock neither fires nor hides the alert.
      - alert: HearthScheduleStalled
        expr: |
          count by (job, schedule) (
              time() - hearth_schedule_next_slot_timestamp_seconds >= 60
                or hearth_schedule_ahead_seconds >= 60)
            > on (job) group_left () count by (job) (hearth_raft_applied_index) / 2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The schedule {{ $labels.schedule }} is overdue, or a wrong clock has pushed it ahead.
          runbook: docs/operations/alerts.md#hearthschedulestalled

      - alert: HearthJobNotRunning
        expr: max by (job, lock) (hearth_job_active) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: No node runs {{ $labels.lock }}.
          runbook: docs/operations/alerts.md#hearthjobnotrunning

      - alert: HearthJobFailing
        expr: sum by (job, lock) (increase(hearth_job_failures_total[10m])) > 2
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The job {{ $labels.lock }} keeps failing.
          runbook: docs/operations/alerts.md#hearthjobfailing

      - alert: HearthApplicationDown
        expr: max by (job, node, state) (hearth_application_state{state!="running"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'The application does not run on {{ $labels.node }}: {{ $labels.state }}.'
          runbook: docs/operations/alerts.md#hearthapplicationdown

      - alert: HearthBackfillFailing
        expr: max by (job, backfill) (hearth_backfill_failed_rows) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The backfill {{ $labels.backfill }} cannot fill some rows.
          runbook: docs/operations/alerts.md#hearthbackfillfailing

      - alert: HearthRowCheckFailed
        expr: max by (job, table) (hearth_row_check_failed_rows) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: A new release fails on some rows of {{ $labels.table }}, and is not ready.
          runbook: docs/operations/alerts.md#hearthrowcheckfailed

      - alert: HearthIndexBuildFailed
        expr: max by (job) (hearth_indexes{state="failed"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: An index could not be built. The nodes that declare it are not ready.
          runbook: docs/operations/alerts.md#hearthindexbuildfailed

  - name: hearth-process
    rules:
      - alert: HearthCertificateExpiring
        expr: hearth_certificate_expiry_timestamp_seconds - time() < 3 * 86400
        labels: {severity: critical}
        annotations:
          summary: >-
            The certificate in {{ $labels.key }} on {{ $labels.node }} expires in
            {{ $value | humanizeDuration }}.
          runbook: docs/operations/alerts.md#hearthcertificateexpiring
      - alert: HearthCertificateExpiring
        expr: hearth_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        labels: {severity: warning}
        annotations:
          summary: >-
            The certificate in {{ $labels.key }} on {{ $labels.node }} expires in
            {{ $value | humanizeDuration }}.
          runbook: docs/operations/alerts.md#hearthcertificateexpiring

      # The delay excludes short-lived tokens.
      - alert: HearthTokenExpiring
        expr: min by (job, name) (hearth_token_expiry_timestamp_seconds) - time() < 7 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The token {{ $labels.name }} expires in {{ $value | humanizeDuration }}.
          runbook: docs/operations/alerts.md#hearthtokenexpiring

      - alert: HearthIdempotencyTableFull
        # One principal may use only 75 % of the table, and one user of an application 67 %.
        expr: |
          hearth_store_idempotency_bytes
            > on (job, instance, node) 0.6 * hearth_limit{key="idempotency.bytes_max"}
        labels: {severity: warning}
        annotations:
          summary: >-
            The idempotency table is nearly full. Writes with an idempotency key will soon be
            rejected.
          runbook: docs/operations/alerts.md#hearthidempotencytablefull

      # The counter may be above 0 from the start, which increase() would miss.
      - alert: HearthTaskRestarted
        expr: |
          hearth_task_restarts_total > 0
            unless hearth_task_restarts_total == hearth_task_restarts_total offset 1h
        labels: {severity: warning}
        annotations:
          summary: A background task of {{ $labels.node }} panicked, and was restarted.
          runbook: docs/operations/alerts.md#hearthtaskrestarted

      - alert: HearthLogLinesDropped
        expr: increase(hearth_log_lines_dropped_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.node }} dropped {{ $value | printf "%.0f" }} log lines.'
          runbook: docs/operations/alerts.md#hearthloglinesdropped

      - alert: HearthFileDescriptorsHigh
        expr: process_open_fds{job=~".*hearth.*"} / process_max_fds{job=~".*hearth.*"} > 0.8
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.node }} is using {{ $value | humanizePercentage }} of its file descriptor
            limit.
          runbook: docs/operations/alerts.md#hearthfiledescriptorshigh
