# Traefik's dynamic configuration for an application. Replace the addresses.
# docs/how-to/run-behind-a-proxy.md explains it, including the lines marked TLS.
http:
  routers:
    app: &router
      entryPoints: [app]
      middlewares: [app-retry]
      rule: PathPrefix(`/`)
      priority: 1
      service: app
    # A Socket.IO session exists on one node.
    app-sticky:
      <<: *router
      rule: QueryRegexp(`EIO`, `.`)
      priority: 2
      service: app-sticky
    # Traefik 3.7 resends even a POST with such a header if it fails on a reused connection.
    app-keyed:
      <<: *router
      rule: HeaderRegexp(`Idempotency-Key`, `.*`) || HeaderRegexp(`X-Idempotency-Key`, `.*`)
      priority: 3
      service: app-keyed
    app-grpc:
      <<: *router
      rule: HeaderRegexp(`Content-Type`, `^application/grpc`)
      priority: 4
      service: app-grpc

  middlewares:
    app-retry:
      # Never add `status`: a handler may write before it fails or responds with 503.
      retry: {attempts: 10, initialInterval: 200ms}

  services:
    # If no node is ready, as during an election, any running node is used.
    app: {failover: {service: app-ready, fallback: app-alive}}
    app-sticky: {failover: {service: app-sticky-ready, fallback: app-alive}}
    app-keyed: {failover: {service: app-keyed-ready, fallback: app-alive}}
    app-grpc: {failover: {service: app-grpc-ready, fallback: app-grpc-alive}}

    app-ready:
      loadBalancer: &http
        servers:
          - url: http://host1:8000
          - url: http://host2:8000
          - url: http://host3:8000
        healthCheck: &ready {path: "/readyz?exclude=disk", port: 8080, interval: 1s, timeout: 1s}
        serversTransport: app-pooled
    app-sticky-ready:
      loadBalancer: {<<: *http, strategy: hrw}
    app-keyed-ready:
      loadBalancer: {<<: *http, serversTransport: app-unpooled}
    app-alive:
      loadBalancer:
        <<: *http
        strategy: hrw
        healthCheck: &alive {<<: *ready, path: /livez}
        serversTransport: app-unpooled
    app-grpc-ready:
      loadBalancer: &grpc
        servers:
          - url: h2c://host1:8000
          - url: h2c://host2:8000
          - url: h2c://host3:8000
        healthCheck: *ready
        serversTransport: app-grpc
    app-grpc-alive:
      loadBalancer: {<<: *grpc, healthCheck: *alive}

  serversTransports:
    app-grpc: &transport
      forwardingTimeouts: {dialTimeout: 1s, idleConnTimeout: 60s}
      # TLS: rootCAs: [/etc/hearth/ca.crt]
    app-pooled: {<<: *transport, disableHTTP2: true, maxIdleConnsPerHost: 200}
    app-unpooled: {<<: *transport, disableHTTP2: true, maxIdleConnsPerHost: -1}
