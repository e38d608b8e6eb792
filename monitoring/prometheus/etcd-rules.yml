# Derives the series that the alerts of etcd's monitoring mixin read. Add this file to `rule_files`
# if you use those alerts. See docs/operations/monitoring.md#keep-etcds-alerts.
groups:
  - name: hearth-etcd
    rules:
      - record: etcd_server_has_leader
        expr: hearth_raft_has_leader
      # With the label `node`, the mixin would raise this cluster-wide alert once per member.
      - record: etcd_server_leader_changes_seen_total
        expr: sum without (node) (hearth_raft_leader_changes_total)
      - record: etcd_server_proposals_failed_total
        expr: sum without (result) (hearth_raft_proposals_total{result!~"applied|invalid"})
      - record: etcd_disk_wal_fsync_duration_seconds_bucket
        expr: hearth_raft_fsync_duration_seconds_bucket
      - record: etcd_mvcc_db_total_size_in_bytes
        expr: hearth_store_bytes
      - record: etcd_server_quota_backend_bytes
        expr: sum without (key) (hearth_limit{key="storage.data_bytes_max"})

      # Omits streams, and calls that wait for another client.
      - record: grpc_server_handling_seconds_bucket
        labels: {grpc_type: unary}
        expr: |
          sum without (method, route) (label_replace(
            hearth_http_request_duration_seconds_bucket{method="etcd",
              route!~"/readyz|Watch|LeaseKeepAlive|Snapshot|Observe|Lock|Campaign"},
            "grpc_method", "$1", "route", "(.*)"))

      # Nodes count calls by HTTP status, so each gRPC code stands for a class of results.
      - record: grpc_server_handled_total
        labels: {grpc_code: OK}
        expr: |
          sum without (method, route, status) (label_replace(
            hearth_http_requests_total{method="etcd", route!="/readyz", status="200"},
            "grpc_method", "$1", "route", "(.*)"))
      - record: grpc_server_handled_total
        labels: {grpc_code: ResourceExhausted}
        expr: |
          sum without (method, route, status) (label_replace(
            hearth_http_requests_total{method="etcd", route!="/readyz", status=~"429|507"},
            "grpc_method", "$1", "route", "(.*)"))
      - record: grpc_server_handled_total
        labels: {grpc_code: Internal}
        expr: |
          sum without (method, route, status) (label_replace(
            hearth_http_requests_total{method="etcd", route!="/readyz", status="500"},
            "grpc_method", "$1", "route", "(.*)"))
      - record: grpc_server_handled_total
        labels: {grpc_code: Unavailable}
        expr: |
          sum without (method, route, status) (label_replace(
            hearth_http_requests_total{method="etcd", route!="/readyz", status=~"503|504"},
            "grpc_method", "$1", "route", "(.*)"))
      # All other errors are the client's.
      - record: grpc_server_handled_total
        labels: {grpc_code: InvalidArgument}
        expr: |
          sum without (method, route, status) (label_replace(
            hearth_http_requests_total{method="etcd", route!="/readyz", status!~"200|429|50[0347]"},
            "grpc_method", "$1", "route", "(.*)"))
