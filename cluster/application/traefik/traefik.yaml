# Traefik's static configuration for an application. Copy this file and app.yaml to /etc/traefik.
# docs/how-to/run-behind-a-proxy.md explains it, including the line marked PROXY.
entryPoints:
  app:
    address: ":8000"
    # PROXY: forwardedHeaders: {trustedIPs: [192.0.2.1]}
    # The default ends every upload and gRPC request stream after 60 s, even if it progresses.
    transport:
      respondingTimeouts: {readTimeout: 24h}
    # By default, Traefik rewrites paths and queries.
    http:
      sanitizePath: false
      encodeQuerySemicolons: true

providers:
  file:
    filename: /etc/traefik/app.yaml
