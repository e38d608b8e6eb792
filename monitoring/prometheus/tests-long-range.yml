# Alert tests that span more than a day. promtool evaluates every rule at every step, and the step is
# set per file, so these tests are separate from tests.yml.
rule_files: [rules.yml, alerts.yml]
evaluation_interval: 1h

tests:
  - name: no hash check passes for a day
    interval: 1h
    input_series:
      - {series: 'hearth_store_verified_timestamp_seconds{node="n1"}', values: 3600x48}
      - {series: 'hearth_store_verified_timestamp_seconds{node="n2"}', values: 0x48}
    alert_rule_test:
      - {alertname: HearthNotVerified, eval_time: 24h}
      - alertname: HearthNotVerified
        eval_time: 26h
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: No hash check has passed on all members for 1d 1h 0m 0s.
              runbook: docs/operations/alerts.md#hearthnotverified
