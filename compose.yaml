# `docker compose up` starts three nodes, the load balancer and Prometheus. `cluster/up` also starts
# alerts, dashboards and logs. See docs/operations/compose.md. For an application of your own,
# cluster/application/compose.yaml publishes its routes instead of Hearth's API.
#
# The nodes get every variable in cluster/settings.env from your environment or from .env.
#
# Authentication is disabled, so only the load balancer (the service `edge`) and the monitoring UIs
# are published, and only on loopback. To change the ports, set HEARTH_EDGE_ADDRESS,
# HEARTH_EDGE_ETCD_ADDRESS, HEARTH_PROMETHEUS_ADDRESS, HEARTH_GRAFANA_ADDRESS or
# HEARTH_ALERTMANAGER_ADDRESS (127.0.0.1:port). Never use another host: anyone who can reach the
# load balancer has full access.
#
# The load balancer and Prometheus discover the nodes through the shared DNS name `nodes`. Each
# bootstrap node is a separate service with a stable name and volume. Additional nodes join
# automatically: enable the profile `more` and pass `--scale more=N`, as `cluster/up --nodes` does.
# `--scale compute=N` adds nodes that run only the compute endpoints, under the DNS name `compute`.
#
# There is no `version:` key, which the Compose plugin warns about, and no `name:` key, which
# docker-compose 1.x rejects. The project's name is in .env.

x-service: &service
  restart: unless-stopped
  cap_drop: [ALL]
  security_opt: ['no-new-privileges:true']
  logging:
    driver: json-file
    options: {max-size: 20m, max-file: '5'}

# Failures do not count during the start period, which ends at the first success. A slow machine
# therefore only delays `up --wait`.
x-healthcheck: &healthcheck
  interval: 5s
  timeout: 15s
  retries: 3
  start_period: 24h

x-mounts:
  # Shared, because any member may write the next backup. `docker compose down --volumes` deletes
  # this volume too, unless HEARTH_BACKUPS_MOUNT names a directory of the host instead.
  - &backups '${HEARTH_BACKUPS_MOUNT:-backups}:/backups'
  # The tmpfs on /tmp hides the image's lock file.
  - &lock './cluster/very-important.lock:/etc/hearth/very-important.lock:ro'

x-node: &node
  <<: *service
  image: ${HEARTH_IMAGE:-hearth:local}
  # The service n1 builds the image for all nodes. It is not in any registry.
  pull_policy: never
  # Must exceed the maximum shutdown time: HEARTH_SHUTDOWN_DELAY + 3 * HEARTH_SHUTDOWN_TIMEOUT + 5 s.
  stop_grace_period: 45s
  env_file: [cluster/settings.env]
  read_only: true
  tmpfs: ['/tmp:size=16m']
  expose: ['8080', '2379', '7080']
  networks:
    default:
      aliases: [nodes]
  mem_limit: 4g
  pids_limit: 2048
  # The image has the test.
  healthcheck: *healthcheck

x-node-environment: &node-environment
  HEARTH_INITIAL_CLUSTER: ${HEARTH_INITIAL_CLUSTER:-n1=n1:7080,n2=n2:7080,n3=n3:7080}
  HEARTH_HTTP_LISTEN: 0.0.0.0:8080
  HEARTH_ETCD_LISTEN: 0.0.0.0:2379
  HEARTH_PEER_LISTEN: 0.0.0.0:7080
  # These addresses are on the project's private network.
  HEARTH_INSECURE: ${HEARTH_INSECURE:-true}
  HEARTH_NO_AUTH: ${HEARTH_NO_AUTH:-true}
  # Restricts the Host header, because DNS rebinding lets a web page reach a loopback port. To use
  # your own host name, set this to that name or to *.
  HEARTH_HTTP_HOSTS: ${HEARTH_HTTP_HOSTS:-localhost}
  # The load balancer is on the same network, in whichever subnet Docker assigns.
  HEARTH_HTTP_PROXIES: ${HEARTH_HTTP_PROXIES:-10.0.0.0/8,172.16.0.0/12,192.168.0.0/16}
  # Also caps the memory quota, which otherwise follows from mem_limit.
  HEARTH_STORAGE_DATA_BYTES_MAX: ${HEARTH_STORAGE_DATA_BYTES_MAX:-1GiB}
  # Two days of backups, which is longer than the history. An empty interval disables them.
  HEARTH_BACKUP_DIRECTORY: ${HEARTH_BACKUP_DIRECTORY-/backups}
  HEARTH_BACKUP_INTERVAL: ${HEARTH_BACKUP_INTERVAL-2h}
  HEARTH_BACKUP_KEEP: ${HEARTH_BACKUP_KEEP:-24}
  # Gives the load balancer time to detect the shutdown.
  HEARTH_SHUTDOWN_DELAY: ${HEARTH_SHUTDOWN_DELAY:-3s}
  HEARTH_LOG_FORMAT: ${HEARTH_LOG_FORMAT:-json}
  HEARTH_COMPUTE_LOCAL_PROGRAM_ENV: ${HEARTH_COMPUTE_LOCAL_PROGRAM_ENV:-VERY_IMPORTANT_LOCK=/etc/hearth/very-important.lock}

services:
  n1:
    <<: *node
    build:
      context: .
      args:
        PROFILE: ${HEARTH_BUILD_PROFILE:-release}
    hostname: n1
    environment:
      <<: *node-environment
      HEARTH_NAME: n1
      HEARTH_PEER_ADVERTISE: n1:7080
      HEARTH_HTTP_ADVERTISE: n1:8080
    volumes: ['n1-data:/data', *backups, *lock]
  n2:
    <<: *node
    hostname: n2
    environment:
      <<: *node-environment
      HEARTH_NAME: n2
      HEARTH_PEER_ADVERTISE: n2:7080
      HEARTH_HTTP_ADVERTISE: n2:8080
    volumes: ['n2-data:/data', *backups, *lock]
  n3:
    <<: *node
    hostname: n3
    environment:
      <<: *node-environment
      HEARTH_NAME: n3
      HEARTH_PEER_ADVERTISE: n3:7080
      HEARTH_HTTP_ADVERTISE: n3:8080
    volumes: ['n3-data:/data', *backups, *lock]
  # The fourth and fifth nodes. They join, and become voters once both have.
  n4:
    <<: *node
    profiles: [n4]
    hostname: n4
    environment:
      <<: *node-environment
      HEARTH_NAME: n4
      HEARTH_PEER_ADVERTISE: n4:7080
      HEARTH_HTTP_ADVERTISE: n4:8080
    volumes: ['n4-data:/data', *backups, *lock]
  n5:
    <<: *node
    profiles: [n5]
    hostname: n5
    environment:
      <<: *node-environment
      HEARTH_NAME: n5
      HEARTH_PEER_ADVERTISE: n5:7080
      HEARTH_HTTP_ADVERTISE: n5:8080
    volumes: ['n5-data:/data', *backups, *lock]

  # Joins as a learner, which serves all requests but does not vote. With HEARTH_MORE_ROLE=voter, it
  # is promoted once it has caught up. The node is named after its first container, and keeps its
  # volume when Compose recreates the container.
  more:
    <<: *node
    profiles: [more]
    entrypoint: [sh, -c, 'exec hearthd --peer-advertise "$$HOSTNAME:7080"']
    environment:
      <<: *node-environment
      HEARTH_INITIAL_CLUSTER: ''
      HEARTH_JOIN: n1:7080,n2:7080,n3:7080
      HEARTH_CLUSTER_ROLE: ${HEARTH_MORE_ROLE:-learner}
      # With HEARTH_NO_JOBS=true, an application's jobs run only here.
      HEARTH_NO_JOBS: 'false'
    volumes: [*backups, *lock]

  # Nodes without data or membership. They share the compute requests with the members.
  compute:
    <<: *node
    scale: 0
    expose: ['8080']
    networks: [default]
    # Replaces the image's volume, which would stay empty.
    tmpfs: ['/tmp:size=16m', '/data:size=64k,mode=0555']
    environment:
      <<: *node-environment
      HEARTH_COMPUTE_ONLY: 'true'
      HEARTH_INITIAL_CLUSTER: ''
      # Only to follow the cluster's users and API tokens.
      HEARTH_JOIN: n1:7080,n2:7080,n3:7080
      HEARTH_ETCD_LISTEN: ''
      HEARTH_BACKUP_DIRECTORY: ''
      HEARTH_BACKUP_INTERVAL: ''
    volumes: [*lock]

  # Does not wait for healthy nodes: compute endpoints need no leader, and one failed node would
  # prevent the load balancer from starting.
  edge:
    <<: *service
    image: haproxy:3.0
    # The image's stop signal makes HAProxy wait for keep-alive connections to close.
    stop_grace_period: 5s
    read_only: true
    tmpfs: ['/tmp:size=16m']
    environment:
      HEARTH_EDGE_LOG: ${HEARTH_EDGE_LOG:-failures}
    # No `ulimits`: the container would fail to start if Docker cannot raise the open file limit.
    mem_limit: 1g
    ports:
      - '${HEARTH_EDGE_ADDRESS:-127.0.0.1:8080}:8080'
      - '${HEARTH_EDGE_ETCD_ADDRESS:-127.0.0.1:2379}:2379'
    volumes: ['./cluster/haproxy.cfg:/usr/local/etc/haproxy/haproxy.cfg:ro']
    healthcheck:
      <<: *healthcheck
      test: [CMD, bash, -c,
        'exec 3<>/dev/tcp/127.0.0.1/8404 && printf "GET /healthz HTTP/1.0\r\n\r\n" >&3
        && grep -q " 200 " <&3']

  prometheus:
    <<: *service
    image: prom/prometheus:v3.13.5
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      - --storage.tsdb.retention.time=15d
      - --storage.tsdb.retention.size=4GB
      # A restarted Prometheus does not mark old series as stale. With the default, it would show a
      # stopped cluster as healthy for five minutes.
      - --query.lookback-delta=15s
      - --web.external-url=http://${HEARTH_PROMETHEUS_ADDRESS:-127.0.0.1:9090}
    read_only: true
    tmpfs: ['/tmp:size=16m']
    mem_limit: 1g
    ports: ['${HEARTH_PROMETHEUS_ADDRESS:-127.0.0.1:9090}:9090']
    volumes:
      - ./monitoring/prometheus:/etc/prometheus:ro
      - prometheus-data:/prometheus
    healthcheck:
      <<: *healthcheck
      test: [CMD, promtool, check, healthy, '--url=http://127.0.0.1:9090']

  alertmanager:
    <<: *service
    image: prom/alertmanager:v0.35.1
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
      - ./monitoring/alertmanager:/etc/alertmanager:ro
      - alertmanager-data:/alertmanager
    healthcheck:
      <<: *healthcheck
      test: [CMD, amtool, '--alertmanager.url=http://127.0.0.1:9093', cluster, show]

  grafana:
    <<: *service
    image: grafana/grafana:12.4.16
    profiles: [dashboards]
    environment:
      GF_SECURITY_ADMIN_PASSWORD__FILE: /run/secrets/grafana-password
      GF_ANALYTICS_REPORTING_ENABLED: 'false'
      GF_ANALYTICS_CHECK_FOR_UPDATES: 'false'
      GF_ANALYTICS_CHECK_FOR_PLUGIN_UPDATES: 'false'
      GF_PLUGINS_PREINSTALL_DISABLED: 'true'
      GF_USERS_ALLOW_SIGN_UP: 'false'
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/overview.json
    mem_limit: 512m
    ports: ['${HEARTH_GRAFANA_ADDRESS:-127.0.0.1:3000}:3000']
    secrets: [grafana-password]
    volumes:
      - ./monitoring/grafana/provisioning:/etc/grafana/provisioning:ro
      - ./monitoring/grafana/dashboards:/etc/grafana/dashboards:ro
      - grafana-data:/var/lib/grafana
    healthcheck:
      <<: *healthcheck
      test: [CMD, wget, -q, --spider, 'http://127.0.0.1:3000/api/health']

  loki:
    <<: *service
    image: grafana/loki:3.7.11
    profiles: [logs]
    command: [-config.file=/etc/loki/loki.yaml]
    read_only: true
    tmpfs: ['/tmp:size=64m']
    mem_limit: 1g
    volumes:
      - ./monitoring/loki:/etc/loki:ro
      - loki-data:/loki
    # The image has no shell and no wget.
    healthcheck:
      <<: *healthcheck
      test: [CMD, /usr/bin/loki, -health, '-health.url=http://127.0.0.1:3100/ready']

  # Reads all container output from the Docker socket. That is equivalent to root access on the
  # host, so no port is published.
  collector:
    <<: *service
    image: grafana/alloy:v1.23.0
    # Alloy runs as root and needs this to enter /var/lib/alloy, which only another user can access.
    cap_add: [DAC_OVERRIDE]
    profiles: [logs]
    command: [run, --storage.path=/var/lib/alloy/data, '--server.http.listen-addr=127.0.0.1:12345',
      --disable-reporting, /etc/alloy/config.alloy]
    environment:
      COMPOSE_PROJECT: ${COMPOSE_PROJECT_NAME:-hearth}
    mem_limit: 512m
    volumes:
      - ./monitoring/loki/config.alloy:/etc/alloy/config.alloy:ro
      - /var/run/docker.sock:/var/run/docker.sock:ro
      - collector-data:/var/lib/alloy/data
    # The image has bash but no HTTP client.
    healthcheck:
      <<: *healthcheck
      test: [CMD, bash, -c,
        'exec 3<>/dev/tcp/127.0.0.1/12345 && printf "GET /-/ready HTTP/1.0\r\n\r\n" >&3
        && grep -q " 200 " <&3']

secrets:
  # Generated by cluster/up.
  grafana-password:
    file: ./cluster/local/grafana-password

volumes:
  backups:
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
