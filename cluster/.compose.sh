# Definitions shared by the scripts in this directory. Source it from the repository's root.

fail() {
  echo "$(basename "$0"): $*" >&2
  exit 1
}

docker info >/dev/null 2>&1 || fail 'cannot connect to the Docker engine (docker info failed)'
if docker compose version >/dev/null 2>&1; then
  compose=(docker compose)
elif command -v docker-compose >/dev/null; then
  compose=(docker-compose)
else
  fail 'neither the docker compose plugin nor docker-compose is installed'
fi
# The scripts must see these variables as Compose does.
while IFS='=' read -r name value; do
  [ -n "${!name:-}" ] || export "$name=${value%% *}"
done < <(sed 's/^ *\(export \)\{0,1\}//' .env | tr -d "\"'\r" |
  grep -E '^(COMPOSE_PROJECT_NAME|COMPOSE_FILE|HEARTH_IMAGE|HEARTH_NODES_APP|HEARTH_NO_JOBS|HEARTH_\w+_ADDRESS)=')

containers() {
  docker ps --all \
    --filter "label=com.docker.compose.project=$COMPOSE_PROJECT_NAME" "$@"
}

# Prints the number and ID of each container that joined after bootstrap, in ascending order.
joined_nodes() {
  containers --filter label=com.docker.compose.service=more \
    --format '{{.Label "com.docker.compose.container-number"}} {{.ID}}' | sort -n
}

# remove_joined_nodes KEEP
# Removes all but the first KEEP joined nodes from the cluster and deletes their containers.
# Otherwise, the cluster would keep waiting for the deleted members.
remove_joined_nodes() {
  local number id name
  while read -r number id; do
    [ "$number" -gt "$1" ] || continue
    name=$(docker exec "$id" hearthd --print-config | sed -n 's/^name = "\(.*\)"$/\1/p') &&
      docker exec "$id" hearth --endpoints 127.0.0.1:8080 \
        cluster remove --yes "$name" </dev/null || {
      # Deleting a voter's data would cost the cluster a vote, and eventually its quorum.
      [[ $(docker inspect "$id") != *HEARTH_CLUSTER_ROLE=voter* ]] ||
        fail "kept container $id: cannot remove its voter; see \`hearth cluster status\`"
      echo "$(basename "$0"): container $id did not leave the cluster;" \
        "see \`hearth cluster status\`" >&2
    }
    # Also remove the container's anonymous volume.
    docker rm --force --volumes "$id" >/dev/null
  done < <(joined_nodes)
}
