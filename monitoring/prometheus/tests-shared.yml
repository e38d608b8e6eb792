# Alert tests for a Prometheus that also scrapes other programs or a second Hearth cluster.
rule_files: [rules.yml, alerts.yml]
evaluation_interval: 1m

tests:
  - name: other programs raise no alert
    interval: 1m
    input_series:
      - {series: 'hearth_raft_voters_reachable{job="hearth"}', values: 3x10}
      - {series: 'up{job="node-exporter"}', values: 0x10}
      - {series: 'process_open_fds{job="shop"}', values: 99x10}
      - {series: 'process_max_fds{job="shop"}', values: 100x10}
      - {series: 'haproxy_backend_response_errors_total{job="shop"}', values: 0+1x10}
      - {series: 'haproxy_backend_server_aborts_total{job="shop"}', values: 0+1x10}
    promql_expr_test:
      - expr: group by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: []

  - name: two healthy clusters with the same node names raise no alert
    interval: 1m
    input_series:
      - {series: 'hearth_cluster_info{job="hearth-a", cluster_id="a"}', values: 1x10}
      - {series: 'hearth_cluster_info{job="hearth-b", cluster_id="b"}', values: 1x10}
      - {series: 'hearth_raft_voters{job="hearth-a", node="n1"}', values: 5x10}
      - {series: 'hearth_raft_voters{job="hearth-b", node="n1"}', values: 1x10}
      - {series: 'hearth_raft_voters_reachable{job="hearth-a", node="n1"}', values: 5x10}
      - {series: 'hearth_raft_voters_reachable{job="hearth-b", node="n1"}', values: 1x10}
      - {series: 'hearth_raft_applied_index{job="hearth-a", node="n1"}', values: 10x10}
      - {series: 'hearth_raft_applied_index{job="hearth-b", node="n1"}', values: 10x10}
      - {series: 'hearth_store_state_hash{job="hearth-a", node="n1"}', values: 7x10}
      - {series: 'hearth_store_state_hash{job="hearth-b", node="n1"}', values: 8x10}
      - {series: 'hearth_store_bytes{job="hearth-a", node="n1"}', values: 500x10}
      - {series: 'hearth_store_bytes{job="hearth-b", node="n1"}', values: 50x10}
      - series: 'hearth_limit{job="hearth-a", node="n1", key="storage.data_bytes_max"}'
        values: 1000x10
      - series: 'hearth_limit{job="hearth-b", node="n1", key="storage.data_bytes_max"}'
        values: 100x10
    promql_expr_test:
      - expr: group by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: []

  - name: a healthy cluster does not hide the faults of another
    interval: 1m
    input_series:
      - {series: 'hearth_raft_voters{job="hearth-a"}', values: 3x10}
      - {series: 'hearth_raft_voters{job="hearth-b"}', values: 3x10}
      - {series: 'hearth_raft_voters_reachable{job="hearth-a"}', values: 3x10}
      - {series: 'hearth_raft_voters_reachable{job="hearth-b"}', values: 1x10}
      - {series: 'hearth_raft_peer_reachable{job="hearth-a", peer="n2"}', values: 1x10}
      - {series: 'hearth_raft_peer_reachable{job="hearth-b", peer="n2"}', values: 0x10}
      - {series: 'hearth_raft_term{job="hearth-a"}', values: 99x10}
      - {series: 'hearth_raft_term{job="hearth-b"}', values: 1+1x10}
      - {series: 'hearth_http_responses_total{job="hearth-a", class="ok"}', values: 0+9000x10}
      - {series: 'hearth_http_responses_total{job="hearth-a", class="5xx"}', values: 0x10}
      - {series: 'hearth_http_responses_total{job="hearth-b", class="5xx"}', values: 0+2x10}
      - {series: 'hearth_backup_overdue{job="hearth-a"}', values: 0x10}
      - {series: 'hearth_backup_overdue{job="hearth-b"}', values: 1x10}
    promql_expr_test:
      - expr: group by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="HearthNoQuorum", job="hearth-b"}', value: 1}
          - {labels: '{alertname="HearthNodeDown", job="hearth-b"}', value: 1}
          - {labels: '{alertname="HearthElections", job="hearth-b"}', value: 1}
          - {labels: '{alertname="HearthErrors", job="hearth-b"}', value: 1}
          - {labels: '{alertname="HearthBackupOld", job="hearth-b"}', value: 1}

  - name: all targets of one cluster disappear and return
    interval: 1m
    input_series:
      - {series: 'hearth_raft_voters_reachable{job="hearth-a"}', values: 3x20}
      - {series: 'hearth_raft_voters_reachable{job="hearth-b"}', values: 3x2 stale _x10 3x6}
    promql_expr_test:
      - expr: group by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="HearthNoQuorum", job="hearth-b"}', value: 1}
      - expr: group by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: []

  - name: a node with two addresses and one failed request raise no alert
    interval: 1m
    input_series:
      - {series: 'hearth_raft_voters_reachable{job="hearth"}', values: 3x10}
      - {series: 'hearth_raft_applied_index{job="hearth", instance="a", node="n1"}', values: 1x10}
      - {series: 'hearth_raft_applied_index{job="hearth", instance="b", node="n1"}', values: 2x10}
      - {series: 'hearth_store_state_hash{job="hearth", instance="a", node="n1"}', values: 7x10}
      - {series: 'hearth_store_state_hash{job="hearth", instance="b", node="n1"}', values: 8x10}
      - {series: 'hearth_http_responses_total{job="hearth", class="5xx"}', values: 0x8 1 1}
    promql_expr_test:
      - expr: group by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: []
