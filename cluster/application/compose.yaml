# Adapts the cluster in compose.yaml to an application: the load balancer `app` publishes its routes,
# and Hearth's API is not published. Use `cluster/up --app`, or add this line to .env:
#
#   COMPOSE_FILE=compose.yaml:cluster/application/compose.yaml
#
# Paths are relative to the repository's root. See docs/operations/compose.md.

x-node: &node
  environment:
    HEARTH_APP_LISTEN: ${HEARTH_APP_LISTEN-0.0.0.0:8000}

services:
  n1: *node
  n2: *node
  n3: *node
  n4: *node
  n5: *node
  more: *node
  compute: *node

  # This profile publishes Hearth's API and the console on loopback.
  edge:
    profiles: [api]

  app:
    image: haproxy:3.0
    restart: unless-stopped
    cap_drop: [ALL]
    security_opt: ['no-new-privileges:true']
    logging:
      driver: json-file
      options: {max-size: 20m, max-file: '5'}
    stop_grace_period: 5s
    read_only: true
    mem_limit: 1g
    environment: [HEARTH_EDGE_LOG, HEARTH_EDGE_PROXIES, HEARTH_NODES_APP]
    networks:
      default:
        # Prometheus scrapes this name.
        aliases: [edge]
    ports: ['${HEARTH_EDGE_APP_ADDRESS:-127.0.0.1:8000}:8000']
    volumes: ['./cluster/application/haproxy.cfg:/usr/local/etc/haproxy/haproxy.cfg:ro']
    healthcheck:
      interval: 5s
      start_period: 24h
      test: [CMD, bash, -c,
        'exec 3<>/dev/tcp/127.0.0.1/8404 && printf "GET /healthz HTTP/1.0\r\n\r\n" >&3
        && grep -q " 200 " <&3']
