# `docker compose up` in this directory starts three nodes, the load balancer and Prometheus.
# `./up` also enables the profiles for alerts, dashboards and logs. See README.md.
#
# Only these are published, on loopback, because nothing here asks for a token: the edge, and what people
# look at. HEARTH_EDGE_ADDRESS, HEARTH_PROMETHEUS_ADDRESS, HEARTH_GRAFANA_ADDRESS and
# HEARTH_ALERTMANAGER_ADDRESS (host:port) say otherwise.
#
# The nodes share the name `nodes`, by which the edge and Prometheus find as many as there are. Those that
# found the cluster together are services of their own, with a name and a volume that stay. Further ones join by
# themselves: as many as `--scale more=N` says, with the profile `more`; `cluster/up --nodes` does that.
#
# No `version:` key: docker-compose reads this as the Compose specification then, and the plugin warns
# about the key.

x-service: &service
  restart: unless-stopped
  cap_drop: [ALL]
  security_opt: ['no-new-privileges:true']
  logging:
    driver: json-file
    options: {max-size: 20m, max-file: '5'}

x-node: &node
  <<: *service
  image: ${HEARTH_IMAGE:-hearth:local}
  # The service n1 builds the image for all nodes. No registry has it.
  pull_policy: never
  # Longer than a stop may take: HEARTH_STOP_DELAY, two times HEARTH_STOP_TIMEOUT, and 5 s.
  stop_grace_period: 35s
  read_only: true
  tmpfs: ['/tmp:size=16m']
  expose: ['8080', '7080']
  networks:
    default:
      aliases: [nodes]
  mem_limit: 4g
  pids_limit: 2048
  healthcheck:
    test: [CMD, hearth, health]
    interval: 5s
    timeout: 4s
    retries: 3
    start_period: 20s

x-node-environment: &node-environment
  HEARTH_INITIAL_CLUSTER: ${HEARTH_INITIAL_CLUSTER:-n1=n1:7080,n2=n2:7080,n3=n3:7080}
  HEARTH_HTTP_LISTEN: 0.0.0.0:8080
  HEARTH_PEER_LISTEN: 0.0.0.0:7080
  # The addresses are those of this file's own network, which nobody else is on.
  HEARTH_INSECURE: 'true'
  HEARTH_NO_AUTH: 'true'
  # The edge is published on loopback, where a web page may have its own name lead. Behind a name of yours: that name, or *.
  HEARTH_HTTP_HOSTS: ${HEARTH_HOSTS:-localhost}
  # The edge is on that network too, wherever the engine puts it.
  HEARTH_HTTP_PROXIES: 10.0.0.0/8,172.16.0.0/12,192.168.0.0/16
  # A node that gets a snapshot takes three times its data.
  HEARTH_STORAGE_DATA_BYTES_MAX: 1GiB
  # Until the edge has noticed.
  HEARTH_STOP_DELAY: 3s
  HEARTH_LOG_FORMAT: json
  HEARTH_LOG_LEVEL: ${HEARTH_LOG_LEVEL:-info}
  HEARTH_COMPUTE_LOCAL_PROGRAM_ENV: VERY_IMPORTANT_LOCK=/etc/hearth/very-important.lock

services:
  n1:
    <<: *node
    build:
      context: ..
      args:
        PROFILE: ${HEARTH_BUILD_PROFILE:-release}
    hostname: n1
    environment:
      <<: *node-environment
      HEARTH_NAME: n1
      HEARTH_PEER_ADVERTISE: n1:7080
      HEARTH_HTTP_ADVERTISE: n1:8080
    volumes: ['n1-data:/data', './very-important.lock:/etc/hearth/very-important.lock:ro']
  n2:
    <<: *node
    hostname: n2
    environment:
      <<: *node-environment
      HEARTH_NAME: n2
      HEARTH_PEER_ADVERTISE: n2:7080
      HEARTH_HTTP_ADVERTISE: n2:8080
    volumes: ['n2-data:/data', './very-important.lock:/etc/hearth/very-important.lock:ro']
  n3:
    <<: *node
    hostname: n3
    environment:
      <<: *node-environment
      HEARTH_NAME: n3
      HEARTH_PEER_ADVERTISE: n3:7080
      HEARTH_HTTP_ADVERTISE: n3:8080
    volumes: ['n3-data:/data', './very-important.lock:/etc/hearth/very-important.lock:ro']
  # Founders four and five, for `cluster/up --nodes 5`: only together with HEARTH_INITIAL_CLUSTER.
  n4:
    <<: *node
    profiles: [five]
    hostname: n4
    environment:
      <<: *node-environment
      HEARTH_NAME: n4
      HEARTH_PEER_ADVERTISE: n4:7080
      HEARTH_HTTP_ADVERTISE: n4:8080
    volumes: ['n4-data:/data', './very-important.lock:/etc/hearth/very-important.lock:ro']
  n5:
    <<: *node
    profiles: [five]
    hostname: n5
    environment:
      <<: *node-environment
      HEARTH_NAME: n5
      HEARTH_PEER_ADVERTISE: n5:7080
      HEARTH_HTTP_ADVERTISE: n5:8080
    volumes: ['n5-data:/data', './very-important.lock:/etc/hearth/very-important.lock:ro']

  # Joins as a learner, which answers everything and has no vote; with HEARTH_MORE_ROLE=voter it gets one when it has caught
  # up. It is called as its first container; its volume goes along when compose makes the container anew.
  more:
    <<: *node
    profiles: [more]
    entrypoint: [sh, -c, 'exec hearthd --peer-advertise "$$HOSTNAME:7080"']
    environment:
      <<: *node-environment
      HEARTH_INITIAL_CLUSTER: ''
      HEARTH_JOIN: n1:7080,n2:7080,n3:7080
      HEARTH_CLUSTER_ROLE: ${HEARTH_MORE_ROLE:-learner}
    volumes: ['./very-important.lock:/etc/hearth/very-important.lock:ro']

  # Does not wait for healthy nodes: compute needs no leader, and one node that is broken would keep the
  # edge down.
  edge:
    <<: *service
    image: haproxy:3.0
    # Its stop signal waits for kept-alive connections to end.
    stop_grace_period: 5s
    read_only: true
    tmpfs: ['/tmp:size=16m']
    environment:
      HEARTH_EDGE_LOG: ${HEARTH_EDGE_LOG:-failures}
    # No `ulimits`: where the engine may not raise that of open files, the container would not start.
    mem_limit: 1g
    ports: ['${HEARTH_EDGE_ADDRESS:-127.0.0.1:8080}:8080']
    volumes: ['./haproxy.cfg:/usr/local/etc/haproxy/haproxy.cfg:ro']
    healthcheck:
      test: [CMD, bash, -c, 'exec 3<>/dev/tcp/127.0.0.1/8404 && printf "GET /healthz HTTP/1.0\r\n\r\n" >&3 && grep -q " 200 " <&3']
      interval: 5s
      timeout: 4s
      retries: 3
      start_period: 10s

  prometheus:
    <<: *service
    image: prom/prometheus:v2.53.3
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      - --storage.tsdb.retention.time=15d
      - --storage.tsdb.retention.size=4GB
      - --web.external-url=http://${HEARTH_PROMETHEUS_ADDRESS:-127.0.0.1:9090}
    read_only: true
    tmpfs: ['/tmp:size=16m']
    mem_limit: 1g
    ports: ['${HEARTH_PROMETHEUS_ADDRESS:-127.0.0.1:9090}:9090']
    volumes:
      - ../monitoring/prometheus:/etc/prometheus:ro
      - prometheus-data:/prometheus
    healthcheck:
      test: [CMD, promtool, check, healthy, '--url=http://127.0.0.1:9090']
      interval: 10s
      timeout: 5s
      retries: 3
      start_period: 30s

  alertmanager:
    <<: *service
    image: prom/alertmanager:v0.28.1
    profiles: [alerts]
    command:
      - --config.file=/etc/alertmanager/alertmanager.yml
      - --storage.path=/alertmanager
      - --cluster.listen-address=
      - --web.external-url=http://${HEARTH_ALERTMANAGER_ADDRESS:-127.0.0.1:9093}
    read_only: true
    mem_limit: 256m
    ports: ['${HEARTH_ALERTMANAGER_ADDRESS:-127.0.0.1:9093}:9093']
    volumes:
      - ../monitoring/alertmanager:/etc/alertmanager:ro
      - alertmanager-data:/alertmanager
    healthcheck:
      test: [CMD, wget, -q, -O, /dev/null, 'http://127.0.0.1:9093/-/healthy']
      interval: 10s
      timeout: 5s
      retries: 3
      start_period: 30s

  grafana:
    <<: *service
    image: grafana/grafana:11.6.0
    profiles: [dashboards]
    depends_on:
      prometheus:
        condition: service_healthy
    environment:
      GF_SECURITY_ADMIN_PASSWORD__FILE: /run/secrets/grafana-password
      GF_ANALYTICS_REPORTING_ENABLED: 'false'
      GF_ANALYTICS_CHECK_FOR_UPDATES: 'false'
      GF_ANALYTICS_CHECK_FOR_PLUGIN_UPDATES: 'false'
      GF_USERS_ALLOW_SIGN_UP: 'false'
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/overview.json
    mem_limit: 512m
    ports: ['${HEARTH_GRAFANA_ADDRESS:-127.0.0.1:3000}:3000']
    secrets: [grafana-password]
    volumes:
      - ../monitoring/grafana/provisioning:/etc/grafana/provisioning:ro
      - ../monitoring/grafana/dashboards:/etc/grafana/dashboards:ro
      - grafana-data:/var/lib/grafana
    healthcheck:
      test: [CMD, wget, -q, --spider, 'http://127.0.0.1:3000/api/health']
      interval: 10s
      timeout: 5s
      retries: 3
      start_period: 60s

  loki:
    <<: *service
    image: grafana/loki:3.4.2
    profiles: [logs]
    command: [-config.file=/etc/loki/loki.yaml]
    read_only: true
    tmpfs: ['/tmp:size=64m']
    mem_limit: 1g
    volumes:
      - ../monitoring/loki:/etc/loki:ro
      - loki-data:/loki
    # Images from 3.6 on have no wget. It is ready 15 s after its start at the earliest.
    healthcheck:
      test: [CMD, /busybox/wget, -q, -O, /dev/null, 'http://127.0.0.1:3100/ready']
      interval: 5s
      timeout: 4s
      retries: 3
      start_period: 60s

  # Reads every container's output from the engine's socket, which is as much as to be root on this
  # machine: nothing of it is published.
  collector:
    <<: *service
    image: grafana/alloy:v1.9.2
    # It runs as root, and the image gives /var/lib/alloy to another user alone: without this, root may not enter it.
    cap_add: [DAC_OVERRIDE]
    profiles: [logs]
    command: [run, --storage.path=/var/lib/alloy/data, '--server.http.listen-addr=127.0.0.1:12345', /etc/alloy/config.alloy]
    environment:
      COMPOSE_PROJECT: ${COMPOSE_PROJECT_NAME:-hearth}
    mem_limit: 512m
    volumes:
      - ../monitoring/loki/config.alloy:/etc/alloy/config.alloy:ro
      - /var/run/docker.sock:/var/run/docker.sock:ro
      - collector-data:/var/lib/alloy/data
    # The image has bash, and no client for HTTP.
    healthcheck:
      test: [CMD, bash, -c, 'exec 3<>/dev/tcp/127.0.0.1/12345 && printf "GET /-/ready HTTP/1.0\r\n\r\n" >&3 && grep -q " 200 " <&3']
      interval: 5s
      timeout: 4s
      retries: 3
      start_period: 30s

secrets:
  # Made by cluster/up.
  grafana-password:
    file: ./local/grafana-password

volumes:
  n1-data:
  n2-data:
  n3-data:
  n4-data:
  n5-data:
  prometheus-data:
  alertmanager-data:
  grafana-data:
  loki-data:
  collector-data:
