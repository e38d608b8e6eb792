# Recording rules shared by alerts and dashboards. The label `job` identifies the cluster.
#
# There are two SLOs: 99.9 % of requests complete without a server error, and 99 % of data requests
# complete within 102.4 ms (a histogram bucket boundary). Health checks and long-lived streams are
# excluded. Both cover the HTTP API and the etcd API, whose routes are gRPC method names.
#
# A rate outlives its node by its range, unless `and` requires the series to exist. The SLOs omit that,
# because the errors of a node that has crashed still count.
groups:
  - name: hearth-requests
    rules:
      - record: route:hearth_http_requests:rate1m
        expr: |
          sum by (job, route, status) (
            rate(hearth_http_requests_total[1m]) and hearth_http_requests_total)

      - record: job:hearth_http_errors:ratio_rate5m
        expr: |
          sum by (job) (rate(hearth_http_responses_total{class="5xx"}[5m]))
            / (sum by (job) (rate(hearth_http_responses_total[5m])) > 0)
      - record: job:hearth_http_errors:ratio_rate30m
        expr: |
          sum by (job) (rate(hearth_http_responses_total{class="5xx"}[30m]))
            / (sum by (job) (rate(hearth_http_responses_total[30m])) > 0)
      - record: job:hearth_http_errors:ratio_rate1h
        expr: |
          sum by (job) (rate(hearth_http_responses_total{class="5xx"}[1h]))
            / (sum by (job) (rate(hearth_http_responses_total[1h])) > 0)
      - record: job:hearth_http_errors:ratio_rate6h
        expr: |
          sum by (job) (rate(hearth_http_responses_total{class="5xx"}[6h]))
            / (sum by (job) (rate(hearth_http_responses_total[6h])) > 0)
      - record: job:hearth_http_errors:increase6h
        expr: sum by (job) (increase(hearth_http_responses_total{class="5xx"}[6h]))

      - record: job:hearth_http_slow:ratio_rate5m
        expr: |
          1 - sum by (job) (rate(hearth_http_request_duration_seconds_bucket{
              route=~"/age.*|/v1/kv.*|/v1/txn|Range|Put|Txn|DeleteRange", le="0.1024"}[5m]))
            / (sum by (job) (rate(hearth_http_request_duration_seconds_count{
              route=~"/age.*|/v1/kv.*|/v1/txn|Range|Put|Txn|DeleteRange"}[5m])) > 0)
      - record: job:hearth_http_slow:ratio_rate30m
        expr: |
          1 - sum by (job) (rate(hearth_http_request_duration_seconds_bucket{
              route=~"/age.*|/v1/kv.*|/v1/txn|Range|Put|Txn|DeleteRange", le="0.1024"}[30m]))
            / (sum by (job) (rate(hearth_http_request_duration_seconds_count{
              route=~"/age.*|/v1/kv.*|/v1/txn|Range|Put|Txn|DeleteRange"}[30m])) > 0)
      - record: job:hearth_http_slow:ratio_rate1h
        expr: |
          1 - sum by (job) (rate(hearth_http_request_duration_seconds_bucket{
              route=~"/age.*|/v1/kv.*|/v1/txn|Range|Put|Txn|DeleteRange", le="0.1024"}[1h]))
            / (sum by (job) (rate(hearth_http_request_duration_seconds_count{
              route=~"/age.*|/v1/kv.*|/v1/txn|Range|Put|Txn|DeleteRange"}[1h])) > 0)
      - record: job:hearth_http_slow:ratio_rate6h
        expr: |
          1 - sum by (job) (rate(hearth_http_request_duration_seconds_bucket{
              route=~"/age.*|/v1/kv.*|/v1/txn|Range|Put|Txn|DeleteRange", le="0.1024"}[6h]))
            / (sum by (job) (rate(hearth_http_request_duration_seconds_count{
              route=~"/age.*|/v1/kv.*|/v1/txn|Range|Put|Txn|DeleteRange"}[6h])) > 0)
      - record: job:hearth_http_slow:increase6h
        expr: |
          job:hearth_http_slow:ratio_rate6h
            * sum by (job) (increase(hearth_http_request_duration_seconds_count{
              route=~"/age.*|/v1/kv.*|/v1/txn|Range|Put|Txn|DeleteRange"}[6h]))

  - name: hearth-raft
    rules:
      # Number of additional voter failures that the cluster tolerates. Negative after quorum loss.
      - record: job:hearth_raft_voters:failure_tolerance
        expr: |
          max by (job) (hearth_raft_voters_reachable)
            - (floor(max by (job) (hearth_raft_voters) / 2) + 1)
      - record: node:hearth_raft_fsync_seconds:p99_5m
        expr: |
          histogram_quantile(0.99,
            sum by (job, node, le) (rate(hearth_raft_fsync_duration_seconds_bucket[5m])
              and hearth_raft_fsync_duration_seconds_bucket))
