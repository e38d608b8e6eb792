#!/usr/bin/env bash
# Tests a real node with common clients (curl, wget, nc, ab, wrk, Python's requests and httpx, Go's
# net/http) and through HAProxy. Clients must be able to write, read and receive errors. HAProxy
# must forward events without buffering.
#
# Both the installed HAProxy and the Compose file's image are tested. HEARTHD is the server to test.
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/prelude.sh
require curl wget nc ab wrk go haproxy docker "$tools/python/bin/python"
: "${HEARTHD:?set it to the server to test, or use .ci/run clients}"

haproxy_image=$(compose_image haproxy)
directory=$(mktemp -d)
pids=()

tear_down() {
  local status=$?
  trap - EXIT
  if [ ${#pids[@]} -gt 0 ]; then
    kill "${pids[@]}" 2>/dev/null || true
    wait "${pids[@]}" 2>/dev/null || true
  fi
  if [ $status -ne 0 ]; then
    echo 'clients: FAILED; last lines of the logs:' >&2
    tail -n 15 "$directory"/*.log >&2 || true
  fi
  rm -rf "$directory"
  exit $status
}
trap tear_down EXIT

# assert_equal DESCRIPTION EXPECTED ACTUAL
assert_equal() { [ "$2" = "$3" ] || fail "$1: expected ${2:0:200}, got ${3:0:200}"; }

status_code() { curl -s -o /dev/null -w '%{http_code}' "$@"; }

wait_for_url() {
  local deadline=$((SECONDS + 30))
  until curl --silent --fail --output /dev/null "$1"; do
    [ $SECONDS -lt $deadline ] || fail "$1 did not respond within 30 s"
    sleep 0.1
  done
}

check_curl() {
  local url=http://$1 version
  for version in --http1.0 --http1.1 --http2 --http2-prior-knowledge; do
    # For a value over 1 MiB, curl sends Expect: 100-continue before the body.
    assert_equal "put $version" 201 \
      "$(status_code $version -T "$directory/value" "$url/v1/kv/curl$version")"
    curl -sf $version -o "$directory/read" "$url/v1/kv/curl$version"
    cmp "$directory/value" "$directory/read"
    assert_equal "too large $version" 413 \
      "$(status_code $version -T "$directory/too-large" "$url/v1/kv/large")"
  done
  assert_equal 'append' 200 "$(status_code -X PUT -d '{"name":"curl","age":1}' "$url/age")"
}

check_wget() {
  local url=http://$1
  wget -q -O /dev/null --method=PUT --body-data='{"name":"wget","age":2}' "$url/age"
  assert_equal 'read' '[["wget",2]]' "$(wget -q -O - "$url/age/wget")"
  # wget exits with 8 if the server returns an error.
  local status=0
  wget -q -O /dev/null "$url/v1/kv/nothing" || status=$?
  assert_equal 'error' 8 $status
}

check_nc() {
  local host=${1%:*} port=${1#*:}
  # -N closes the write half of the connection before the response arrives.
  assert_equal 'half-closed' 'HTTP/1.1 200 OK' \
    "$(printf 'GET /cpu HTTP/1.1\r\nHost: nc\r\nConnection: close\r\n\r\n' |
      nc -N "$host" "$port" | head -1 | tr -d '\r')"
  assert_equal 'HTTP/1.0' 'ok' \
    "$(printf 'GET /livez HTTP/1.0\r\n\r\n' | nc "$host" "$port" | tail -1)"
  assert_equal 'not HTTP' 'HTTP/1.1 400 Bad Request' \
    "$(printf 'hello\r\n\r\n' | nc "$host" "$port" | head -1 | tr -d '\r')"
}

check_ab() {
  local keep_alive output
  for keep_alive in '' -k; do
    output=$(ab -q $keep_alive -n 500 -c 8 "http://$1/livez" 2>&1)
    grep -q '^Failed requests: *0$' <<<"$output" && ! grep -q Non-2xx <<<"$output" ||
      fail "ab $keep_alive: $output"
  done
}

check_wrk() {
  local output
  output=$(wrk -t 1 -c 16 -d 1s --timeout 30s "http://$1/v1/kv/curl--http1.1?consistency=local")
  grep -q 'requests in' <<<"$output" && ! grep -Eq 'Non-2xx|Socket errors' <<<"$output" ||
    fail "wrk: $output"
}

check_python() {
  "$tools/python/bin/python" - "http://$1" <<'END'
import json, sys, threading
import httpx, requests

url = sys.argv[1]
value = bytes(range(256)) * 4096

def check(name, client):
    key = f"{url}/v1/kv/{name}"
    body = {"content": value} if isinstance(client, httpx.Client) else {"data": value}
    response = client.put(key, **body)
    assert response.status_code == 201, response.text
    assert client.get(key).content == value
    revalidated = client.get(key, headers={"If-None-Match": response.headers["ETag"]})
    assert revalidated.status_code == 304, revalidated
    assert client.put(f"{url}/age", json={"name": name, "age": 3}).json()["age"] == 3
    assert client.get(f"{url}/v1/kv/nothing").json()["code"] == "key_not_found"

check("requests", requests.Session())
check("httpx", httpx.Client())
with httpx.Client(http1=False, http2=True) as client:
    check("httpx2", client)
    assert client.get(f"{url}/livez").http_version == "HTTP/2"

# Open a watch stream and trigger an event with a write.
with requests.get(f"{url}/v1/watch?prefix=watched", stream=True, timeout=20) as stream:
    lines = stream.iter_lines()
    next(lines)
    threading.Thread(
        target=requests.put, args=[f"{url}/v1/kv/watched"], kwargs={"data": b"x"}
    ).start()
    event = next(line for line in lines if line.startswith(b"data:"))
    assert json.loads(event[5:])["key"] == "watched", event
END
}

check_go() {
  cat >"$directory/main.go" <<'END'
package main

import (
	"bytes"
	"io"
	"log"
	"net/http"
	"os"
)

func send(method, url string, body []byte) (int, []byte) {
	request, err := http.NewRequest(method, url, bytes.NewReader(body))
	if err != nil {
		log.Fatal(err)
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		log.Fatal(err)
	}
	defer response.Body.Close()
	read, err := io.ReadAll(response.Body)
	if err != nil {
		log.Fatal(err)
	}
	return response.StatusCode, read
}

func main() {
	url, value := os.Args[1]+"/v1/kv/go", bytes.Repeat([]byte("go"), 500000)
	if status, output := send("PUT", url, value); status != 201 {
		log.Fatal(status, string(output))
	}
	if status, read := send("GET", url, nil); status != 200 || !bytes.Equal(read, value) {
		log.Fatal(status, len(read))
	}
	if status, _ := send("DELETE", url, nil); status != 204 {
		log.Fatal(status)
	}
	if status, _ := send("GET", url, nil); status != 404 {
		log.Fatal(status)
	}
}
END
  GOCACHE=$PWD/target/go-cache GOFLAGS=-mod=mod go run "$directory/main.go" "http://$1"
}

# Writes and reads a large value through a proxy, and expects an event while the stream is open.
check_proxy() {
  local url=http://$1 name=$2 stream
  wait_for_url "$url/livez"
  assert_equal 'put' 201 "$(status_code -T "$directory/value" "$url/v1/kv/$name")"
  curl -sf -o "$directory/read" "$url/v1/kv/$name"
  cmp "$directory/value" "$directory/read"
  : >"$directory/events"
  curl -sN --max-time 10 "$url/v1/watch?prefix=through-$name" >"$directory/events" &
  stream=$!
  local deadline=$((SECONDS + 9))
  until grep -q watching "$directory/events"; do
    [ $SECONDS -lt $deadline ] || fail "$name buffers the start of a stream"
    sleep 0.05
  done
  curl -sf -o /dev/null -X PUT -d x "$url/v1/kv/through-$name"
  until grep -q '^event: put' "$directory/events"; do
    [ $SECONDS -lt $deadline ] || fail "$name buffers events"
    sleep 0.05
  done
  kill $stream
  wait $stream 2>/dev/null || true
}

check_haproxy() { through_haproxy "$1" haproxy haproxy; }

check_haproxy_image() {
  # Run as the current user, because no other user can read the directory.
  through_haproxy "$1" "$haproxy_image" docker run --rm --init --network host --user "$(id -u)" \
    --volume "$directory:$directory:ro" "$haproxy_image" haproxy
}

# through_haproxy NODE NAME COMMAND...
through_haproxy() {
  local node=$1 name=$2 protocol proxy_address
  shift 2
  for protocol in h1 h2; do
    proxy_address=127.0.0.1:$(free_port)
    # Without maxconn, HAProxy allocates memory for as many connections as the file descriptor limit
    # allows.
    cat >"$directory/$protocol.cfg" <<END
global
  maxconn 100
defaults
  mode http
  timeout connect 1s
  timeout client 30s
  timeout server 30s
listen node
  bind $proxy_address
  server node $node proto $protocol
END
    "$@" -db -f "$directory/$protocol.cfg" >"$directory/$name-$protocol.log" 2>&1 &
    pids+=($!)
    check_proxy "$proxy_address" "$name-$protocol"
  done
}

head -c 1572864 /dev/urandom >"$directory/value"
head -c 1572865 /dev/urandom >"$directory/too-large"
node=127.0.0.1:$(free_port)
"$HEARTHD" --data-dir "$directory/data" --http-listen "$node" \
  --peer-listen "127.0.0.1:$(free_port)" >"$directory/node.log" 2>&1 &
pids+=($!)
wait_for_url "http://$node/readyz"
for client in curl wget nc ab wrk python go haproxy haproxy_image; do
  check_$client "$node"
  pass "$client"
done
if grep -q panicked "$directory/node.log"; then
  fail 'the node panicked'
fi
