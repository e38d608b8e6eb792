# Scrapes the load balancer and every node that the DNS names `nodes` and `compute` resolve to. Nodes
# add the label `node` to their own series.
global:
  scrape_interval: 5s
  scrape_timeout: 4s
  evaluation_interval: 5s

rule_files: [rules.yml, alerts.yml]

alerting:
  alertmanagers:
    # Without the Compose profile `alerts`, alerts are visible only in Prometheus.
    - dns_sd_configs:
        - {names: [alertmanager], type: A, port: 9093}

scrape_configs:
  - job_name: hearth
    dns_sd_configs:
      - {names: [nodes, compute], type: A, port: 8080, refresh_interval: 5s}
    # A container's address changes when it restarts, but its series must stay the same.
    metric_relabel_configs:
      - {source_labels: [node], regex: (.+), target_label: instance}

  # The dashboards expect the name of the nodes' job followed by `-edge`.
  - job_name: hearth-edge
    # Omit unused server slots.
    params: {no-maint: ['']}
    static_configs:
      - targets: ['edge:8404']

  - job_name: prometheus
    static_configs:
      - targets: ['localhost:9090']
