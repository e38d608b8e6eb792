# Definitions shared by the scripts in this directory. Source this file from here.

fail() {
  echo "$(basename "$0"): $*" >&2
  exit 1
}

docker info >/dev/null 2>&1 || fail 'no Docker engine answers (docker info fails)'
if docker compose version >/dev/null 2>&1; then
  compose=(docker compose --file compose.yaml)
elif command -v docker-compose >/dev/null; then
  compose=(docker-compose --file compose.yaml)
else
  fail 'neither the docker compose plugin nor docker-compose is installed'
fi
export COMPOSE_PROJECT_NAME=${COMPOSE_PROJECT_NAME:-hearth}
export COMPOSE_PROFILES=${COMPOSE_PROFILES-alerts,dashboards,logs}

containers() { docker ps --all --filter "label=com.docker.compose.project=$COMPOSE_PROJECT_NAME" "$@"; }

# The containers of nodes that joined, the first one first: a number and an id.
joined() {
  containers --filter label=com.docker.compose.service=more \
    --format '{{.Label "com.docker.compose.container-number"}} {{.ID}}' | sort -n
}

# Takes all but the first so many of them out of the cluster, and removes their containers: a member that is gone for good
# would be waited for.
leave() {
  local number id name
  while read -r number id; do
    [ "$number" -gt "$1" ] || continue
    name=$(docker exec "$id" hearthd --print-config | sed -n 's/^name = "\(.*\)"$/\1/p') &&
      docker exec "$id" hearth --endpoints 127.0.0.1:8080 cluster remove --yes "$name" </dev/null || {
      # With its disk the cluster would lose a vote, and in the end its majority.
      [[ $(docker inspect "$id") != *HEARTH_CLUSTER_ROLE=voter* ]] ||
        fail "container $id votes and did not leave the cluster: it is kept; see \`hearth cluster status\`"
      echo "$(basename "$0"): container $id did not leave the cluster; see \`hearth cluster status\`" >&2
    }
    # With its volume, which has no name.
    docker rm --force --volumes "$id" >/dev/null
  done < <(joined)
}
