# Groups alerts and shows them in the Alertmanager UI. To receive notifications, add
# `webhook_configs`, `email_configs`, `slack_configs` or another integration to the receiver:
# https://prometheus.io/docs/alerting/latest/configuration/#receiver-integration-settings
route:
  receiver: page
  # The label `job` identifies the cluster.
  group_by: [alertname, job]
  group_wait: 10s
  group_interval: 1m
  repeat_interval: 4h

receivers:
  - name: page

inhibit_rules:
  # Quorum loss implies failed requests and unreachable nodes, so one notification is enough.
  - source_matchers: [alertname = "HearthNoQuorum"]
    target_matchers:
      - 'alertname =~ "HearthQuorumAtRisk|HearthNodeDown|HearthErrors.*|HearthSlow.*"'
    equal: [job]
  - source_matchers: [severity = "critical"]
    target_matchers: [severity = "warning"]
    equal: [alertname, job]
