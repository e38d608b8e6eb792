# hearthd, the hearth command line and the shipped local program, in one image.
#
#   docker build -t hearth:local .
#
# Dependencies are compiled in a layer of their own. It depends on the manifests, the lock file and
# the names of the crates' root files, not on what is in them: a change of code does not rebuild it.
# Written for the classic builder and for BuildKit alike, so without cache mounts.

# The Cargo profile. `--build-arg PROFILE=dev` builds unoptimised programs, for testing the image.
ARG PROFILE=release

# Reduces the workspace to its manifests and an empty file for each crate root. This stage runs after
# every change, but its output stays the same, so the next stage comes from the cache.
FROM rust:1.95-slim-trixie AS skeleton
WORKDIR /src
COPY . .
RUN mkdir /skeleton \
 && find . -regex '.*/\(src/lib\|src/bin/[^/]*\|src/bin/[^/]*/main\|benches/[^/]*\)\.rs' \
  | while read -r root; do \
      mkdir -p "/skeleton/$(dirname "$root")"; \
      echo '#![allow(warnings)] fn main() {}' >"/skeleton/$root"; \
    done \
 && find . -name Cargo.toml -exec cp --parents -t /skeleton {} + \
 && cp --parents -r Cargo.lock .cargo raft/patches /skeleton

FROM rust:1.95-slim-trixie AS dependencies
WORKDIR /src
# jemalloc is built with make.
RUN apt-get update && apt-get install -y --no-install-recommends make && rm -rf /var/lib/apt/lists/*
COPY --from=skeleton /skeleton .
ARG PROFILE
ENV CARGO_INCREMENTAL=0
RUN cargo build --profile $PROFILE --locked

FROM dependencies AS build
ARG PROFILE
COPY . .
# Cargo compares modification times: our sources must look new, and patched dependencies must not.
# Line tables are most of a program's size, and backtraces can read them compressed.
RUN find client-cli monitoring node raft/src -name '*.rs' -exec touch {} + \
 && find raft/patches -exec touch -d 2000-01-01 {} + \
 && cargo build --profile $PROFILE --locked \
 && mkdir /programs && mv target/*/hearthd target/*/hearth target/*/very_important_value /programs/ \
 && objcopy --compress-debug-sections=zlib /programs/hearthd \
 && objcopy --compress-debug-sections=zlib /programs/hearth

FROM debian:trixie-slim
LABEL org.opencontainers.image.title="hearth" \
      org.opencontainers.image.description="Raft-replicated key-value store and compute endpoints" \
      org.opencontainers.image.licenses="Apache-2.0"
# For S3 over HTTPS. Keep a RUN after it: the classic builder fails on a COPY that directly follows one
# without effect, which this one is if the base image has the same file.
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
# The number is fixed, so that the owner of a volume stays the same from image to image.
RUN useradd --system --uid 10001 --user-group --no-create-home --home-dir /data --shell /usr/sbin/nologin hearth \
 && install -d -o hearth -g hearth -m 0700 /data
COPY --from=build /programs/ /usr/local/bin/
# The second is for `hearth`, whose command below has no endpoint of its own: a node with TLS needs another one.
ENV HEARTH_DATA_DIR=/data HEARTH_ENDPOINTS=127.0.0.1:8080
WORKDIR /data
VOLUME /data
# HTTP; peers.
EXPOSE 8080 7080
USER 10001:10001
HEALTHCHECK --interval=10s --timeout=5s --start-period=30s --retries=3 \
  CMD ["hearth", "health"]
ENTRYPOINT ["hearthd"]
