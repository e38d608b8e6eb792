apiVersion: 1

providers:
  - name: hearth
    type: file
    folder: Hearth
    # The dashboards are provisioned from the repository. Save changes there.
    allowUiUpdates: false
    options:
      path: /etc/grafana/dashboards
