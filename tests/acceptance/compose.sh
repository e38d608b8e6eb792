#!/usr/bin/env bash
# Starts the cluster in compose.yaml with `cluster/up`, sends requests through the load
# balancer, queries Prometheus, kills the leader and waits for the alert, stops a majority, and then
# removes all containers and volumes. Prints one PASS line per check. On the first failure, prints
# the last lines of the container logs and exits non-zero.
#
# Listens on ports 18080, 12379 and 19090 of 127.0.0.1, unless HEARTH_EDGE_ADDRESS,
# HEARTH_EDGE_ETCD_ADDRESS and HEARTH_PROMETHEUS_ADDRESS (host:port) are set.
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/prelude.sh
require docker curl etcdctl jq python3
require_image

export HEARTH_EDGE_ADDRESS=${HEARTH_EDGE_ADDRESS:-127.0.0.1:18080}
export HEARTH_EDGE_ETCD_ADDRESS=${HEARTH_EDGE_ETCD_ADDRESS:-127.0.0.1:12379}
export HEARTH_PROMETHEUS_ADDRESS=${HEARTH_PROMETHEUS_ADDRESS:-127.0.0.1:19090}
edge=http://$HEARTH_EDGE_ADDRESS
prometheus=http://$HEARTH_PROMETHEUS_ADDRESS
# A separate project, so that a cluster started from the same file and its data are not affected.
export COMPOSE_PROJECT_NAME=hearth-check
# The images for the other profiles are not available in every environment.
export COMPOSE_PROFILES=
# Timeout for each step.
step_timeout_seconds=90

source cluster/.compose.sh
reason='a command failed; see the output above the logs'
fail() { reason=$*; exit 1; }

# until_true DESCRIPTION COMMAND...: repeats the command until it succeeds.
until_true() {
  local deadline=$((SECONDS + step_timeout_seconds)) description=$1
  shift
  until "$@" >/dev/null 2>&1; do
    [ $SECONDS -lt $deadline ] || fail "timed out after $step_timeout_seconds s: $description"
    sleep 0.3
  done
}

tear_down() {
  local status=$?
  remove_bridge_rule || status=1
  if [ $status -ne 0 ]; then
    "${compose[@]}" ps >&2 || true
    "${compose[@]}" logs --no-color --tail 60 >&2 || true
  fi
  cluster/down --volumes --backups >/dev/null 2>&1 ||
    echo 'compose: some containers may remain; check docker ps' >&2
  docker rm --force --volumes "${standalone-}" >/dev/null 2>&1 || true
  [ $status -eq 0 ] || echo "compose: FAILED: $reason" >&2
  exit $status
}
cluster/down --volumes --backups >/dev/null 2>&1 || true
trap tear_down EXIT
trap 'fail interrupted' HUP INT TERM

# By default, a node listens on the container's loopback interface, which published ports do not
# reach.
standalone=$(docker run --detach --publish 127.0.0.1::8080 "$HEARTH_IMAGE")
logs_required_flags() {
  docker logs "$standalone" 2>&1 | grep -q -- '--http-listen 0.0.0.0:8080 --insecure --no-auth'
}
until_true 'an unreachable container logs the flags to add' logs_required_flags
docker rm --force --volumes "$standalone" >/dev/null
standalone=$(docker run --detach --publish 127.0.0.1::8080 "$HEARTH_IMAGE" \
  --http-listen 0.0.0.0:8080 --insecure --no-auth)
until_true 'the container is reachable with those flags' \
  curl -fsS "http://$(docker port "$standalone" 8080)/readyz"
docker rm --force --volumes "$standalone" >/dev/null
pass 'docker run: an unreachable container logs the flags to add, and is reachable with them'

# The README's command, on free ports.
address=127.0.0.1:$(free_port)
standalone=$(docker run --detach --network host "$HEARTH_IMAGE" \
  --http-listen "$address" --peer-listen "127.0.0.1:$(free_port)")
until_true "the node on the host's network is ready" curl -fsS "http://$address/readyz"
if output=$(docker logs "$standalone" 2>&1 | grep -E 'not reachable|lock file'); then
  fail "docker run --network host: $output"
fi
docker rm --force --volumes "$standalone" >/dev/null
pass "docker run --network host: no warning about the address, and the local program has its lock file"

output=$("${compose[@]}" up --detach 2>&1) || fail "docker compose up: $output"
network=$(docker network inspect --format '{{.Id}}' "${COMPOSE_PROJECT_NAME}_default")
allow_bridge_traffic "br-${network:0:12}"
services=$(containers --format '{{.Label "com.docker.compose.service"}}' | sort | xargs)
[ "$services" = 'edge n1 n2 n3 prometheus' ] || fail "docker compose up started: $services"
until_true 'the cluster is ready' curl -fsS "$edge/readyz"
pass "docker compose up starts $services"

output=$(cluster/up --no-build 2>&1) || fail "cluster/up: $output"
until_true 'the load balancer responds' curl -fsS "$edge/readyz"
pass 'cluster/up: all containers are healthy and the load balancer responds'

healthy() { [ "$(docker inspect --format '{{.State.Health.Status}}' "$1")" = healthy ]; }
container() { containers --quiet --filter "label=com.docker.compose.service=$1"; }
nodes=(n1 n2 n3)
user=$(docker exec "$(container n1)" id -u)
[ "$user" = 10001 ] || fail "the node runs as user $user"
if docker exec "$(container n1)" touch /usr/local/written 2>/dev/null; then
  fail 'the root file system is writable'
fi
[ "$(docker exec "$(container n1)" grep -cE '^Cap(Eff|Bnd):\s+0+$' /proc/1/status)" = 2 ] ||
  fail 'a node has capabilities'
pass 'a node runs as user 10001, without capabilities, on a read-only root'

put_age() {
  curl -fsS --max-time 10 -X PUT -H 'Content-Type: application/json' --data "$1" "$edge/age"
}
put_age '{"name":"Ada","age":36}' | jq -e '.name == "Ada" and .age == 36' >/dev/null ||
  fail 'PUT /age'
put_age '{"name":"Ada","age":37}' >/dev/null || fail 'PUT /age'

# Repeat until every node has responded. Each response must contain both appends, in order.
seen=
requests=0
deadline=$((SECONDS + step_timeout_seconds))
while [ "$(tr ' ' '\n' <<<"$seen" | sort -u | grep -c .)" -lt ${#nodes[@]} ]; do
  requests=$((requests + 1))
  [ $SECONDS -lt $deadline ] ||
    fail "$requests requests reached only: $(tr ' ' '\n' <<<"$seen" | sort -u | xargs)"
  response=$(curl -fsS --max-time 10 -D - "$edge/age/Ada" | tr -d '\r') || fail 'GET /age/Ada'
  [ "$(tail -n 1 <<<"$response" | jq -c .)" = '[["Ada",36],["Ada",37]]' ] ||
    fail "GET /age/Ada: $response"
  seen="$seen $(awk 'tolower($1) == "hearth-node:" { print $2 }' <<<"$response")"
done
pass "every node returns the data written through the load balancer ($requests requests)"

until_true 'etcdctl writes a key' etcdctl --endpoints "$HEARTH_EDGE_ETCD_ADDRESS" put greeting hello
[ "$(curl -fsS --max-time 10 "$edge/v1/kv/greeting")" = hello ] || fail 'GET /v1/kv/greeting'
pass 'the load balancer serves the etcd API'

# compute SECONDS: calls both compute endpoints. SECONDS is the timeout for the local program.
compute() {
  # The mean is 5,000,000 and the standard deviation 9,220.
  curl -fsS --max-time 10 "$edge/cpu" | jq -e '. > 4900000 and . < 5100000' &&
    curl -fsS --max-time "$1" "$edge/local_program" | jq -e '. >= 0 and . <= 99'
}
# Retry once, because the machine may be busy.
compute 2 >/dev/null || compute 2 >/dev/null ||
  fail 'GET /cpu and GET /local_program, which takes over 2 s without its lock file'
pass 'GET /cpu and GET /local_program'

output=$(cluster/load-test --duration 15s 2>&1) || fail "cluster/load-test: $output"
verdict=$(grep -o 'all [0-9]* responses' <<<"$output") || fail "cluster/load-test: $output"
pass "cluster/load-test: $verdict are consistent"

query() { curl -fsS --max-time 10 --get --data-urlencode "query=$1" "$prometheus/api/v1/query"; }
is_true() { query "$1" | jq -e '.data.result | length > 0'; }
until_true 'all targets are up' is_true \
  'count(up{job="hearth"} == 1) == 3 and on () up{job="hearth-edge"} == 1 and on () min(up) == 1'
until_true 'Prometheus reports one leader' is_true 'sum(hearth_raft_is_leader) == 1'
# Generate traffic for every dashboard panel.
(while kill -0 $$; do
  put_age '{"name":"Bob","age":1}' || :
  compute 10 || :
  sleep 0.2
done) >/dev/null 2>&1 &
traffic=$!
query_report=$(monitoring/check "$prometheus" 2>&1) || fail "$query_report"
kill $traffic
pass "Prometheus: every target is up; $query_report"

metrics=$(curl -fsS --max-time 10 "$edge/metrics") || fail 'GET /metrics'
grep -q '^hearth_' <<<"$metrics" || fail 'GET /metrics returned no Hearth metrics'
problems=$(docker exec -i "$(container prometheus)" promtool check metrics <<<"$metrics" 2>&1) &&
  [ -z "$problems" ] ||
  fail "promtool check metrics: $problems"
pass "promtool reports no problems in a node's metrics"

# start_load [keyed]: sends requests sequentially until stop_load. With `keyed`, each write has a
# unique idempotency key. Appends one line to `$load_log` for each successful response.
load_log=$(mktemp)
send_request() {
  # A request may have to wait for an election and be retried by the load balancer.
  curl -fsS --max-time 30 -o /dev/null "$@" "$edge/${path:?}" 2>>"$load_log.failed" &&
    echo >>"$load_log" || echo "$path" >>"$load_log.failed"
}
start_load() {
  rm -f "$load_log.end"
  : >"$load_log"
  (
    while kill -0 $$ && [ ! -e "$load_log.end" ]; do
      path=age/Ada send_request
      path=v1/kv/load send_request -X PUT \
        --data "$RANDOM" ${1:+-H "Idempotency-Key: $(</proc/sys/kernel/random/uuid)"}
      path=cpu send_request
    done
  ) 2>/dev/null &
  traffic=$!
  until_true 'the load has started' test -s "$load_log"
}
# stop_load DESCRIPTION: stops the load, and fails the check if any request failed.
stop_load() {
  touch "$load_log.end"
  wait $traffic
  [ ! -s "$load_log.failed" ] || fail "$1: $(sort "$load_log.failed" | uniq -c)"
}

start_load
for node in "${nodes[@]}"; do
  docker stop "$(container "$node")" >/dev/null
  docker start "$(container "$node")" >/dev/null
  until_true "$node is healthy again" healthy "$(container "$node")"
done
stop_load 'with one node stopped'
pass "docker stop and start of each node under load: none of $(wc -l <"$load_log") requests failed"

leader=$(curl -fsS --max-time 10 "$edge/v1/cluster" | jq -er .leader) ||
  fail 'GET /v1/cluster names no leader'
killed=$(container "$leader")
start_load keyed
docker kill "$killed" >/dev/null
started=$(date +%s%N)
until_true 'a write succeeds after the leader is killed' put_age '{"name":"Grace","age":85}'
elapsed_ms=$((($(date +%s%N) - started) / 1000000))
pass "a write succeeds $elapsed_ms ms after the leader, $leader, is killed"
for _ in $(seq 20); do
  curl -fsS --max-time 10 "$edge/age/Ada" | jq -e 'length == 2' >/dev/null ||
    fail 'a read with one node down'
done
stop_load "$leader killed"
pass "reads, /cpu and idempotent writes during failover: 0 of $(wc -l <"$load_log") failed"
rm -f "$load_log" "$load_log.failed" "$load_log.end"
until_true 'the alert fires for the killed node' is_true \
  "ALERTS{alertname=\"HearthNodeDown\", peer=\"$leader\", alertstate=\"firing\"}"
pass "20 of 20 reads succeed with $leader down, and HearthNodeDown fires for it"

output=$("${compose[@]}" up --detach --no-deps --scale compute=2 compute 2>&1) ||
  fail "--scale compute=2: $output"
# is_served_by PATH NODE [CURL_OPTION...]
# A node that joins or runs only compute is named after its container.
is_served_by() {
  curl -fsS --max-time 10 -o /dev/null -D - "${@:3}" "$edge/$1" | tr -d '\r' |
    awk 'tolower($1) == "hearth-node:" { print $2 }' | grep -qx "$2"
}
for node in $(container compute); do
  until_true "/cpu reaches the compute-only node $node" is_served_by cpu "$node"
  until_true "$node is healthy" healthy "$node"
  until_true "$node is scraped" is_true "hearth_compute_pool_ready{job=\"hearth\", node=\"$node\"}"
  volumes=$(docker inspect --format '{{range .Mounts}}{{.Name}}{{end}}' "$node")
  [ -z "$volumes" ] || fail "$node has the volume $volumes"
done
three_members() { curl -fsS --max-time 10 "$edge/v1/cluster" | jq -e '.members | length == 3'; }
three_members >/dev/null || fail 'a compute-only node has become a member'
pass 'two compute-only nodes serve /cpu through the load balancer, are scraped, and have no volume'

as_root() { etcdctl --endpoints "$HEARTH_EDGE_ETCD_ADDRESS" --command-timeout 30s --dial-timeout 30s \
  --user root:secret "$@" >/dev/null; }
{ as_root user add root:secret && as_root user grant-role root root && as_root auth enable; } ||
  fail 'etcdctl auth enable'
is_refused() { [ "$(curl -s --max-time 10 -o /dev/null -w '%{http_code}' "$edge/cpu")" = 401 ]; }
until_true '/cpu requires a user' is_refused
until_true 'a compute-only node accepts the user' is_served_by cpu "$node" --user root:secret
as_root auth disable || fail 'etcdctl auth disable'
until_true '/cpu is open again' is_served_by cpu "$node"
pass 'compute-only nodes require and accept the users of the cluster'

# Killing a second node loses the quorum.
for node in "${nodes[@]}"; do
  [ "$node" = "$leader" ] || break
done
second=$(container "$node")
docker kill "$second" >/dev/null
for _ in $(seq 10); do
  compute 10 >/dev/null || fail "compute-only nodes with two of three members down"
done
container compute | xargs docker stop | xargs docker rm >/dev/null
for _ in $(seq 10); do
  compute 10 >/dev/null || fail "compute on the last member"
done
write_rejected() {
  curl -sS --max-time 20 -X PUT --data '{"name":"Eve","age":1}' "$edge/age" |
    grep -q no_leader
}
until_true 'a write is rejected' write_rejected
pass 'without a quorum, 20 of 20 compute requests succeed and a write fails with no_leader'

docker start "$killed" "$second" >/dev/null
until_true "$leader is healthy again" healthy "$killed"
until_true "$node is healthy again" healthy "$second"
until_true "$leader has caught up" docker exec "$killed" hearth \
  --endpoints 127.0.0.1:8080 age get Grace
until_true 'the alert is resolved' is_true \
  'absent(ALERTS{alertname="HearthNodeDown", alertstate="firing"})'
pass 'both nodes have restarted and caught up, and the alert is resolved'

# Scale up and down without changing any file.
output=$(cluster/up --no-build --nodes 5 2>&1) || fail "cluster/up --nodes 5: $output"
mapfile -t joined < <(joined_nodes | cut -d ' ' -f 2)
[ ${#joined[@]} -eq 2 ] || fail "two nodes should have joined, not ${#joined[@]}"
for node in "${joined[@]}"; do
  until_true "requests reach the joined node $node" is_served_by age/Ada "$node"
done
output=$(cluster/up --no-build --nodes 3 2>&1) || fail "cluster/up --nodes 3: $output"
until_true 'the joined nodes have left the cluster' three_members
pass 'two more nodes join, serve requests through the load balancer, and leave'
