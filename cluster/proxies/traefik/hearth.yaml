# Traefik's dynamic configuration for three nodes. Replace the addresses.
# docs/how-to/run-behind-a-proxy.md explains each setting.
# The proxy checks no credentials, so the nodes must require them, even if they listen on loopback.
http:
  routers:
    hearth:
      entryPoints: [hearth]
      rule: PathPrefix(`/`)
      middlewares: [hearth-retry]
      service: hearth
    hearth-local-program:
      entryPoints: [hearth]
      rule: Path(`/local_program`)
      middlewares: [hearth-retry]
      service: hearth-alive

  middlewares:
    hearth-retry:
      # Never add `status`: Traefik would resend writes that a node may already have applied.
      retry:
        attempts: 10
        initialInterval: 100ms

  services:
    hearth:
      failover:
        service: hearth-ready
        fallback: hearth-alive
    hearth-ready:
      loadBalancer:
        servers: &nodes
          - url: http://host1:8080
          - url: http://host2:8080
          - url: http://host3:8080
        healthCheck: {path: "/readyz?exclude=disk", interval: 1s, timeout: 1s}
        serversTransport: hearth-pooled
    hearth-alive:
      loadBalancer:
        servers: *nodes
        healthCheck: {path: /livez, interval: 1s, timeout: 1s}
        serversTransport: hearth-unpooled

  serversTransports:
    hearth-pooled:
      maxIdleConnsPerHost: 200
      forwardingTimeouts: {dialTimeout: 1s, idleConnTimeout: 60s}
    hearth-unpooled:
      maxIdleConnsPerHost: -1
      forwardingTimeouts: {dialTimeout: 1s}
