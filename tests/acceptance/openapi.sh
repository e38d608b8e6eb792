#!/usr/bin/env bash
# Tests a real node against the OpenAPI document that it serves. The document must be valid, and a
# property-based schemathesis run must find no undocumented status (including 5xx), no schema
# violation and no incorrect Allow header. A generated client must be able to call every operation
# that is not a stream. Exits non-zero at the first stage that fails.
#
# HEARTHD is the server to test. EXAMPLES is the number of requests generated per operation (10).
# SEED or HEARTH_TEST_SEED is the seed (random by default, and printed).
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/prelude.sh
require curl "$tools/python/bin/schemathesis" "$tools/openapi-client/bin/openapi-python-client"
: "${HEARTHD:?set it to the server to test, or use .ci/run openapi}"

"$tools/openapi-client/bin/python" -B tests/acceptance/generated_client.py

examples=${EXAMPLES:-10}
seed=${SEED:-${HEARTH_TEST_SEED:-$RANDOM$RANDOM}}
directory=$(mktemp -d)
pid=

tear_down() {
  local status=$?
  trap - EXIT
  if [ -n "$pid" ]; then
    kill "$pid" 2>/dev/null || true
    wait "$pid" 2>/dev/null || true
  fi
  if [ $status -ne 0 ]; then
    echo "openapi: FAILED; seed $seed; last lines of the node's log:" >&2
    tail -n 20 "$directory/log" >&2 2>/dev/null || true
  fi
  rm -rf "$directory"
  exit $status
}
trap tear_down EXIT

http=127.0.0.1:$(free_port)
# Use /bin/true because the bundled local program takes up to three seconds.
"$HEARTHD" --data-dir "$directory/data" --http-listen "$http" \
  --peer-listen "127.0.0.1:$(free_port)" \
  --compute-local-program-post --compute-local-program-path /bin/true >"$directory/log" 2>&1 &
pid=$!
deadline=$((SECONDS + 30))
until curl --silent --fail --output /dev/null "http://$http/readyz"; do
  [ $SECONDS -lt $deadline ] || { echo 'openapi: the node is not ready after 30 s' >&2; exit 1; }
  sleep 0.1
done

curl --silent --fail "http://$http/openapi.json" >"$directory/openapi.json"
"$tools/python/bin/openapi-spec-validator" "$directory/openapi.json"

# positive_data_acceptance is disabled because a schema cannot express that the limit on keys is in
# bytes, or that two parameters are mutually exclusive. negative_data_rejection is disabled because
# any string can be a key.
# The configuration below handles these cases:
# - A list or watch correctly returns 503 for a revision that is never reached (`at`, `after`).
#   So does a query of an index that is not ready.
# - Streams never end. GET /v1/watch replays one key from revision 0, which yields an event
#   immediately, and is closed after that event.
#   Logs and elections are requested without streaming. The
#   streams are covered by watch.rs, logs.rs and transcripts.rs in node/tests/integration.
# - A write with a large Idempotency-Key-Age correctly gets 504 `outcome_unknown`, so the age is 0.
# - Membership changes are dry runs, because generated members would remain in this single-node
#   cluster. Real changes are covered by node/tests/integration/transcripts.rs and
#   node/tests/slow/membership.rs.
cat >"$directory/schemathesis.toml" <<'END'
parameters = { "header.Idempotency-Key-Age" = "0" }

[[operations]]
include-operation-id = "watch"
parameters."query.prefix" = ""
parameters."query.key" = "watched"
parameters."query.after" = "0"
parameters."header.Last-Event-ID" = "0"
max-stream-events = 1

[[operations]]
include-operation-id = "logs"
parameters = { follow = "false" }

[[operations]]
include-operation-id = "election_get"
parameters = { watch = "false" }

[[operations]]
include-operation-id = ["cluster_member_add", "cluster_member_remove", "cluster_member_promote",
  "cluster_member_demote", "cluster_member_address", "cluster_transfer", "cluster_upgrade"]
parameters = { "query.dry_run" = true }

[[operations]]
include-operation-id = ["kv_list", "kv_list_head", "watch_head", "index_query"]
checks.not_a_server_error.expected-statuses = ["2xx", "3xx", "4xx", 503]
END
# schemathesis writes its cache to the working directory. Its default timeout of 10 s is too short
# for /cpu?count=999 on an unoptimised node and a busy machine.
check() {
  (cd "$directory" && "$tools/python/bin/schemathesis" run "http://$http/openapi.json" \
    --seed "$seed" --max-examples "$examples" \
    --request-timeout 60 --phases examples,coverage,fuzzing --suppress-health-check all \
    --warnings off --continue-on-failure "$@")
}
checks=not_a_server_error,status_code_conformance,content_type_conformance
checks+=,response_headers_conformance,unsupported_method,allow_header_conformance
# Check watch separately: its schema describes the whole stream, but schemathesis applies it to each
# event.
curl --silent --fail --output /dev/null --request PUT --data x "http://$http/v1/kv/watched"
check --include-operation-id watch --checks $checks
check --exclude-operation-id watch --checks $checks,response_schema_conformance
kill -0 "$pid" || { echo 'openapi: the node died' >&2; exit 1; }
if grep -q panicked "$directory/log"; then
  echo 'openapi: the node panicked' >&2
  exit 1
fi
echo "openapi: the document is valid and the node conforms to it; seed $seed"
