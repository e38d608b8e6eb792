#!/usr/bin/env bash
# Tests backups against real S3 servers: SeaweedFS, which is killed during an upload, and rclone.
# Needs HEARTHD.
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/prelude.sh

require weed rclone curl jq python3
PATH=$(dirname "$HEARTHD"):$PATH
root=$PWD work=$(mktemp -d)
finish() {
  local status=$?
  [ $status -eq 0 ] || tail -n 8 "$work"/*.log
  { jobs -p | xargs -r kill -9 || true; wait; } 2>/dev/null
  rm -rf "$work"
}
trap finish EXIT
cd "$work"

# rejected TEXT COMMAND...: the command must fail with one line that contains TEXT.
rejected() {
  local output
  ! output=$("${@:2}" 2>&1) || fail "'${*:2}' succeeded"
  [[ $output = *"$1"* && $output != *$'\n'* ]] || fail "'${*:2}' printed: $output"
}

s3_port=$(free_port) filer=127.0.0.1:$(free_port) proxy_port=$(free_port)
export AWS_ACCESS_KEY_ID=hearth AWS_SECRET_ACCESS_KEY=not-a-secret AWS_ALLOW_HTTP=true
export AWS_ENDPOINT_URL=http://127.0.0.1:$proxy_port
jq -n '{identities: [{name: "hearth", actions: ["Admin", "Read", "List", "Write"],
  credentials: [{accessKey: env.AWS_ACCESS_KEY_ID, secretKey: env.AWS_SECRET_ACCESS_KEY}]}]}' \
    >s3.json
weed_flags=(-dir weed -ip 127.0.0.1 -master.volumeSizeLimitMB 256 -volume.max 64
  -volume.minFreeSpace 0 -master.telemetry=false
  -s3 -s3.config s3.json -s3.port "$s3_port" -s3.port.iceberg 0 -filer.port "${filer#*:}")
for port in master.port master.port.grpc volume.port volume.port.grpc filer.port.grpc \
  s3.port.grpc; do
  weed_flags+=("-$port" "$(free_port)")
done
mkdir weed
start_s3() {
  weed server "${weed_flags[@]}" >>weed.log 2>&1 &
  echo $! >weed.pid
  eventually SeaweedFS curl -fsS -F file=@s3.json "http://$filer/buckets/backups/probe"
  eventually 'the S3 gateway' curl -sS "http://127.0.0.1:$s3_port"
}
scheduled() {
  curl -fsS -H 'Accept: application/json' "http://$filer/buckets/backups/prod/" |
    jq -r '.Entries[].FullPath'
}

# Forwards to the server. Once the file `armed` exists, it kills the server after 10 MiB: within the
# second part.
python3 - "$proxy_port" "$s3_port" >proxy.log 2>&1 <<'PYTHON' &
import asyncio, os, signal, sys

uploaded = 0

async def copy(reader, writer, is_upload):
    global uploaded
    try:
        while data := await reader.read(65536):
            if is_upload and os.path.exists("armed"):
                uploaded += len(data)
                if uploaded > 10 << 20:
                    os.kill(int(open("weed.pid").read()), signal.SIGKILL)
                    os.remove("armed")
                    uploaded = 0
            writer.write(data)
            await writer.drain()
    finally:
        writer.close()

async def forward(reader, writer):
    try:
        upstream = await asyncio.open_connection("127.0.0.1", sys.argv[2])
        await asyncio.gather(copy(reader, upstream[1], True), copy(upstream[0], writer, False))
    except OSError:
        writer.close()

async def main():
    await (await asyncio.start_server(forward, "127.0.0.1", sys.argv[1])).serve_forever()

asyncio.run(main())
PYTHON
start_s3

http=() peers=() pids=() members=()
for i in 0 1 2; do
  http+=("127.0.0.1:$(free_port)") peers+=("127.0.0.1:$(free_port)")
  members+=("n$i=${peers[i]}")
done
HEARTH_ENDPOINTS=$(IFS=,; echo "${http[*]}")
export HEARTH_ENDPOINTS
start_nodes() {
  for i in 0 1 2; do
    hearthd --name "n$i" --data-dir "data$i" --http-listen "${http[i]}" \
      --peer-listen "${peers[i]}" --compute-cpu-pool 0 \
      --initial-cluster "$(IFS=,; echo "${members[*]}")" "$@" >>"n$i.log" 2>&1 &
    pids[i]=$!
  done
}
stop_nodes() {
  kill "${pids[@]}" 2>/dev/null || true
  wait "${pids[@]}" || true
}
is_failing() { curl -fsS "${http[@]/%//metrics}" | grep '^hearth_backup_failing.* 1$'; }
is_not_failing() { ! is_failing; }
has_new_backup() { scheduled | grep -vxFf before; }
run_documented_commands() {
  grep '^ *hearth backup .*"s3://' "$root/docs/operations/backups.md" |
    bucket=backups bash -e >/dev/null
}

start_nodes
eventually 'the cluster' hearth health
head -c 1000000 /dev/urandom >value
for key in {1..18}; do
  curl -fsS --retry 5 -o /dev/null -X PUT --data-binary @value "${http[0]}/v1/kv/large/$key"
done

run_documented_commands
[ -f restored/identity.json ] || fail 'the documented commands restored nothing'
object=s3://backups/manual/trial.backup
rejected 'pass --force' hearth backup save $object
pass 'save, inspect and restore of a multipart backup'

curl -fsS "http://$filer/buckets/${object#s3://}" >copy
head -c 9000000 copy | curl -fsS -o /dev/null -F file=@- "http://$filer/buckets/backups/truncated"
{ head -c 9000000 copy && printf corrupt && tail -c +9000008 copy; } |
  curl -fsS -o /dev/null -F file=@- "http://$filer/buckets/backups/corrupt"
restore=(hearth backup restore --data-dir untouched --name n1)
# A download that ends early counts as an interrupted restore, after which the node must not start.
rejected 'is truncated' hearth backup restore --data-dir interrupted --name n1 \
  s3://backups/truncated
[ -d interrupted/new.part ] || fail 'an interrupted restore left no marker'
[ ! -e interrupted/identity.json ] || fail 'an interrupted restore created a node'
rejected 'is damaged' "${restore[@]}" s3://backups/corrupt
rejected 'is damaged' hearth backup inspect s3://backups/corrupt
rejected 'contains no file named' "${restore[@]}" s3://backups/missing
rejected 'contains no file named' hearth backup inspect s3://backups/missing
rejected AWS_SECRET_ACCESS_KEY env AWS_SECRET_ACCESS_KEY=wrong "${restore[@]}" $object
rejected AWS_SECRET_ACCESS_KEY env AWS_SECRET_ACCESS_KEY=wrong hearth backup save \
  s3://backups/denied
[ ! -e untouched ] || fail 'a failed restore created its directory'
pass 'invalid backups and wrong credentials change nothing'

stop_nodes
start_nodes --backup-interval 3s --backup-directory s3://backups/prod --backup-keep 1
eventually 'a scheduled backup' grep -q 'wrote a backup' n{0,1,2}.log
touch armed
eventually 'the server to be killed' test ! -e armed
eventually 'the failure metric' is_failing
hearth kv put during-outage yes >/dev/null
# Pause the nodes, so that the bucket can be inspected as the outage left it.
kill -STOP "${pids[@]}"
start_s3
scheduled >before
[ -s before ] || fail 'the last good backup was deleted'
while read -r path; do
  eventually "a valid $path" hearth backup inspect "s3://${path#/buckets/}"
done <before
kill -CONT "${pids[@]}"
eventually 'a backup after the outage' has_new_backup
eventually 'the failure metric to clear' is_not_failing
eventually 'retention' bash -c "! curl -fsSI 'http://$filer$(head -1 before)'"
pass 'a server killed during an upload affects neither writes nor the last good backup'

scheduled >before
eventually 'a backup with the last write' has_new_backup
stop_nodes
hearth backup inspect s3://backups/prod >/dev/null
rm -r data{0,1,2}
start_nodes --bootstrap-backup s3://backups/empty
! wait "${pids[0]}" || fail 'a cluster started without its backup'
stop_nodes
start_nodes --bootstrap-backup s3://backups/prod
eventually 'the restored cluster' hearth health
[ "$(hearth kv get during-outage)" = yes ] || fail 'the newest backup was not restored'
curl -fsS "${http[2]}/v1/kv/large/18" | cmp - value
pass 'a new cluster starts from the newest backup'

# rclone responds to a range with 200, and ignores If-Match.
mkdir -p rclone/backups
rclone_address=127.0.0.1:$(free_port)
rclone serve s3 rclone --config /dev/null --addr "$rclone_address" \
  --auth-key "$AWS_ACCESS_KEY_ID,$AWS_SECRET_ACCESS_KEY" >rclone.log 2>&1 &
eventually rclone curl -sS "http://$rclone_address"
export AWS_ENDPOINT_URL=http://$rclone_address
rm -r restored
run_documented_commands
[ -f restored/identity.json ] || fail 'nothing was restored from rclone'
[[ $(hearth backup list s3://backups/manual) = *"$object" ]] || fail 'the backup is not listed'
rejected AWS_SECRET_ACCESS_KEY env AWS_SECRET_ACCESS_KEY=wrong hearth backup inspect $object
pass 'save, list, inspect and restore with rclone'
