"""The log of an application's process, and its nodes under a flood of slow clients."""

import contextlib
import re
import socket
import time

import h2.connection
import requests
from etcd_scenarios.sandbox import TIMEOUT_SECONDS, beside_hearthd, ensure, ensure_equal
from hearth_node import Node, initial_cluster

from .proxy import split

# Without the node's budget, the downloads on two HTTP/2 connections would exhaust this.
DESCRIPTORS_MAX = 384
FLOOD_SECONDS = 6


def get(address, path, **headers):
    return requests.get(f"http://{address}{path}", headers=headers, timeout=TIMEOUT_SECONDS)


def start(sandbox, node, command, *flags):
    """Starts the application after a shell command, and returns its address."""
    address, script = sandbox.address(), sandbox.directory / f"{node.name}.sh"
    script.write_text(f'#!/bin/sh\n{command}\nexec "{beside_hearthd("examples") / "hosted"}" "$@"\n')
    script.chmod(0o755)
    node.start(f"--app-listen={address}", *flags, hearthd=script)
    return address


def logs(sandbox):
    for name, variable in ("default", "RUST_LOG=warn,hosted"), ("own", "OWN_SUBSCRIBER=1"):
        node = Node(sandbox, name)
        address = start(sandbox, node, f"export NO_COLOR=1 {variable}")
        node.await_ready()
        for path in "/count/a/401/0", "/roles/admin", "/log":
            get(address, path, **{"X-Request-Id": "the-id"})
        node.stop()
        log = sandbox.log(name)
        ensure("the-id" in re.search(".*a line of a handler.*", log)[0], f"no request ID: {log}")
        ensure_equal("audited requests", ["/roles/admin"], re.findall(r'audit.*"GET (\S+)"', log))
        ensure_equal("lines at info", name == "own", "the store is open" in log)
    sandbox.passed("handlers' lines have request IDs, with RUST_LOG and with an own subscriber")


def slow_requests():
    downloads = h2.connection.H2Connection()
    downloads.initiate_connection()
    head = {":method": "GET", ":scheme": "http", ":authority": "localhost", ":path": "/download"}
    for stream in range(1, 400, 2):
        downloads.send_headers(stream, head.items(), end_stream=True)
    return [downloads.data_to_send(), b"GET /download HTTP/1.1\r\n\r\n", b"", b"GET / HTTP/1.1\r\n",
            b"POST /echo HTTP/1.1\r\nContent-Length: 9\r\n\r\n"]


def flood(sandbox):
    nodes = initial_cluster(Node(sandbox, f"flooded{n}") for n in (1, 2, 3))
    flags = (
        "--storage-checkpoint-interval=1s",
        # A busy machine must not cause an election by itself.
        "--raft-election-timeout-min=1s", "--raft-election-timeout-max=2s",
    )
    addresses = [start(sandbox, node, f"ulimit -n {DESCRIPTORS_MAX}", *flags) for node in nodes]
    for node in nodes:
        node.await_ready()
    term = get(nodes[0].http, "/v1/cluster").json()["term"]
    with contextlib.ExitStack() as clients:
        for data in slow_requests() * 50:
            for address in addresses:
                client = socket.create_connection(split(address), TIMEOUT_SECONDS)
                clients.enter_context(client).sendall(data)
        deadline = time.monotonic() + FLOOD_SECONDS
        while time.monotonic() < deadline:
            for node in nodes:
                url = f"http://{node.http}/v1/kv/key"
                requests.put(url, "value", timeout=TIMEOUT_SECONDS).raise_for_status()
                for probe in "/livez", "/readyz":
                    ensure_equal(probe, "ok\n", get(node.http, probe).text)
            time.sleep(0.1)
    ensure_equal("term", term, get(nodes[0].http, "/v1/cluster").json()["term"])
    for node, address in zip(nodes, addresses):
        ensure_equal("afterwards", 200, get(address, "/client").status_code)
        node.await_log("connection limit reached")
        ensure("open files" not in sandbox.log(node.name), f"{node.name} had no descriptors left")
        node.kill()
    sandbox.passed("750 slow clients cause no election, and fail no probe or write")
