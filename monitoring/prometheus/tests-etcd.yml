# Tests of the series derived for etcd's alerts.
rule_files: [etcd-rules.yml]

tests:
  - name: Raft and storage series keep the labels of their target
    interval: 1m
    input_series:
      - {series: 'hearth_raft_has_leader{job="etcd"}', values: 1}
      - {series: 'hearth_raft_leader_changes_total{job="etcd", node="n1"}', values: 4}
      - {series: 'hearth_raft_proposals_total{job="etcd", result="applied"}', values: 90}
      - {series: 'hearth_raft_proposals_total{job="etcd", result="unknown"}', values: 2}
      - {series: 'hearth_raft_proposals_total{job="etcd", result="not_leader"}', values: 3}
      - {series: 'hearth_raft_fsync_duration_seconds_bucket{job="etcd", le="1"}', values: 7}
      - {series: 'hearth_store_bytes{job="etcd"}', values: 96}
      - {series: 'hearth_limit{job="etcd", key="storage.data_bytes_max"}', values: 100}
      - {series: 'hearth_limit{job="etcd", key="storage.memory_bytes_max"}', values: 50}
    promql_expr_test:
      - expr: '{__name__=~"etcd_.*"}'
        exp_samples:
          - {labels: 'etcd_server_has_leader{job="etcd"}', value: 1}
          - {labels: 'etcd_server_leader_changes_seen_total{job="etcd"}', value: 4}
          - {labels: 'etcd_server_proposals_failed_total{job="etcd"}', value: 5}
          - {labels: 'etcd_mvcc_db_total_size_in_bytes{job="etcd"}', value: 96}
          - {labels: 'etcd_server_quota_backend_bytes{job="etcd"}', value: 100}
          - {labels: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd", le="1"}', value: 7}

  - name: each etcd call is counted once, and probes and HTTP requests are omitted
    interval: 1m
    input_series:
      - {series: 'hearth_http_requests_total{method="etcd", route="Put", status="200"}', values: 1}
      - {series: 'hearth_http_requests_total{method="etcd", route="Put", status="403"}', values: 2}
      - {series: 'hearth_http_requests_total{method="etcd", route="Put", status="429"}', values: 3}
      - {series: 'hearth_http_requests_total{method="etcd", route="Put", status="500"}', values: 4}
      - {series: 'hearth_http_requests_total{method="etcd", route="Put", status="503"}', values: 5}
      - {series: 'hearth_http_requests_total{method="etcd", route="Put", status="504"}', values: 6}
      - {series: 'hearth_http_requests_total{method="etcd", route="Put", status="507"}', values: 7}
      - series: 'hearth_http_requests_total{method="etcd", route="/readyz", status="503"}'
        values: 8
      - {series: 'hearth_http_requests_total{method="PUT", route="/age", status="503"}', values: 9}
      - series: 'hearth_http_request_duration_seconds_bucket{method="etcd", route="Put", le="1"}'
        values: 1
      - series: 'hearth_http_request_duration_seconds_bucket{method="etcd", route="Lock", le="1"}'
        values: 1
      - series: 'hearth_http_request_duration_seconds_bucket{method="PUT", route="/age", le="1"}'
        values: 1
    promql_expr_test:
      - expr: 'grpc_server_handled_total + 0'
        exp_samples:
          - {labels: '{grpc_method="Put", grpc_code="OK"}', value: 1}
          - {labels: '{grpc_method="Put", grpc_code="InvalidArgument"}', value: 2}
          - {labels: '{grpc_method="Put", grpc_code="ResourceExhausted"}', value: 10}
          - {labels: '{grpc_method="Put", grpc_code="Internal"}', value: 4}
          - {labels: '{grpc_method="Put", grpc_code="Unavailable"}', value: 11}
      - expr: 'grpc_server_handling_seconds_bucket + 0'
        exp_samples:
          - {labels: '{grpc_method="Put", grpc_type="unary", le="1"}', value: 1}
