# Builds one image with hearthd, the hearth CLI and the bundled local program.
#
#   docker build -t hearth:local .
#
# Dependencies are compiled in a separate layer. That layer depends only on the manifests, the lock
# file and the names of the crate root files, so a source change does not rebuild it. Cache mounts
# are avoided so that both the classic builder and BuildKit work.

# The Cargo profile. `--build-arg PROFILE=dev` builds unoptimised executables for testing.
ARG PROFILE=release

# Reduces the workspace to its manifests and an empty file for each crate root. This stage runs
# after every change, but its output stays the same, so the next stage comes from the cache.
FROM rust:1.100-slim-trixie AS skeleton
WORKDIR /src
COPY . .
RUN mkdir /skeleton \
 && find . -regex '.*/\(src/lib\|src/bin/[^/]*\|src/bin/[^/]*/main\)\.rs' \
  | while read -r root; do \
      mkdir -p "/skeleton/$(dirname "$root")"; \
      echo '#![allow(warnings)] fn main() {}' >"/skeleton/$root"; \
    done \
 && find . -name Cargo.toml -exec cp --parents -t /skeleton {} + \
 && cp --parents -r Cargo.lock .cargo /skeleton

FROM rust:1.100-slim-trixie AS dependencies
WORKDIR /src
# jemalloc is built with make.
RUN apt-get update && apt-get install -y --no-install-recommends make && rm -rf /var/lib/apt/lists/*
COPY --from=skeleton /skeleton .
ARG PROFILE
ENV CARGO_INCREMENTAL=0 CARGO_PROFILE_RELEASE_DEBUG=line-tables-only
RUN cargo build --profile $PROFILE --locked

FROM dependencies AS build
ARG PROFILE
COPY . .
# Cargo compares modification times, so the sources must look new. Line tables make up most of an
# executable, and backtraces can read them compressed.
RUN find client-cli monitoring node raft -name '*.rs' -exec touch {} + \
 && cargo build --profile $PROFILE --locked \
 && mkdir /programs \
 && mv target/*/hearthd target/*/hearth target/*/very_important_value /programs/ \
 && objcopy --compress-debug-sections=zlib /programs/hearthd \
 && objcopy --compress-debug-sections=zlib /programs/hearth

FROM debian:trixie-slim
LABEL org.opencontainers.image.title="hearth" \
      org.opencontainers.image.description="Raft-replicated key-value store and compute endpoints" \
      org.opencontainers.image.licenses="Apache-2.0"
# For S3 over HTTPS. Keep a RUN after this COPY: it is a no-op if the base image has the same file,
# and the classic builder fails on a COPY that directly follows a no-op COPY.
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
# The UID is fixed so that volume ownership stays valid across image versions. A new volume takes
# the owner of its mount point. Without its lock file, the local program waits for three seconds.
RUN useradd --system --uid 10001 --user-group --no-create-home --home-dir /data \
      --shell /usr/sbin/nologin hearth \
 && install -d -o hearth -g hearth -m 0700 /data /backups \
 && touch /tmp/very_important_value.lock
COPY --from=build /programs/ /usr/local/bin/
# The health check below uses HEARTH_ENDPOINTS. Override it on a node that uses TLS.
ENV HEARTH_DATA_DIR=/data HEARTH_ENDPOINTS=127.0.0.1:8080
WORKDIR /data
VOLUME /data
# HTTP API, etcd API (with --etcd-listen) and peer ports.
EXPOSE 8080 2379 7080
USER 10001:10001
HEALTHCHECK --interval=10s --timeout=5s --start-period=30s --retries=3 \
  CMD ["hearth", "health", "--ready"]
ENTRYPOINT ["hearthd"]
