apiVersion: 1

datasources:
  - name: Prometheus
    uid: prometheus
    type: prometheus
    access: proxy
    url: http://prometheus:9090
    isDefault: true
    jsonData:
      httpMethod: POST
      timeInterval: 5s

  # Available only with the Compose profile `logs`.
  - name: Loki
    uid: loki
    type: loki
    access: proxy
    url: http://loki:3100
