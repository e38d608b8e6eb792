"""Runs the Rust and Python examples concurrently on one cluster, whose leader is killed.

A scenario is a generator. All scenarios advance together through these phases:

1. Start the programs.
2. Verify that they work.
3. Give them work that is in flight when the leader is killed.
4. Verify that they survived, then kill or pause some of them.
5. After a compaction and the restart of the killed node, verify the recovery.
"""

import base64
import hmac
import json
import os
import pathlib
import signal
import subprocess
import sys

import requests

from etcd_scenarios.cluster import Cluster
from etcd_scenarios.sandbox import (
    TIMEOUT_SECONDS, Sandbox, beside_hearthd, ensure, ensure_equal, kill, wait_until,
)
from hearth_node import Node

PYTHON_EXAMPLES = pathlib.Path(__file__).resolve().parents[2] / "examples/python"
ADMIN_TOKEN = f"hearth_{'0' * 16}_{'0' * 64}"
# The node that leads, is every program's first endpoint, and is killed.
VICTIM = 0


class Store(Cluster):
    """A cluster that requires a token, inspected through a node that stays up."""

    def __init__(self, sandbox):
        digest = hmac.new(bytes(16), b"0" * 64, "sha256").hexdigest()
        self.tokens = sandbox.write("tokens.toml", (
            f'[[token]]\nid = "{"0" * 16}"\nname = "admin"\nrole = "admin"\n'
            f'salt = "{"0" * 32}"\nhash = "{digest}"\n'
        ))
        self.tokens.chmod(0o600)
        super().__init__(sandbox, "hearth", flags=["--security-tokens", self.tokens])

    def send(self, method, path, node=1, **options):
        """Returns the first response that is not a server error."""
        def attempt():
            response = requests.request(
                method, f"http://{self.http[node]}{path}", timeout=30,
                headers={"Authorization": f"Bearer {ADMIN_TOKEN}"}, **options,
            )
            ensure(response.status_code < 500, response.text)
            return [response]

        return wait_until(f"{method} {path}", attempt)[0]

    def call(self, method, path, **options):
        response = self.send(method, path, **options)
        ensure(response.ok, f"{method} {path}: {response.text}")
        return response.json()

    def items(self, prefix):
        params = {"prefix": prefix, "values": "true", "limit": 1000}
        items = self.call("GET", "/v1/kv", params=params)["items"]
        return {i["key"]: i | {"value": base64.b64decode(i["value"]).decode()} for i in items}

    def value(self, key):
        return self.items(key).get(key, {}).get("value")

    def apply(self, *operations):
        return self.call("POST", "/v1/txn", json={"then": operations})["revision"]

    def make_victim_lead(self):
        def leads():
            self.send("POST", "/v1/cluster/leader", json={"to": f"n{VICTIM}"})
            return self.call("GET", "/v1/cluster")["leader"] == f"n{VICTIM}"

        wait_until("the leadership transfer", leads)


class Program:
    """A running example. `name` identifies its log."""

    def __init__(self, store, language, example, name, *arguments, endpoints=None, env=()):
        self.sandbox, self.name = store.sandbox, f"{language}-{example}-{name}"
        command = {
            "rust": [beside_hearthd("examples") / example],
            "python": [sys.executable, "-B", PYTHON_EXAMPLES / f"{example}.py"],
        }[language]
        self.process = self.sandbox.start(
            self.name, "env", f"HEARTH_ENDPOINTS={','.join(endpoints or store.http)}",
            *env, *command, *arguments, stdin=subprocess.PIPE,
        )

    def lines(self, text=""):
        """Returns the complete lines of output that contain `text`."""
        return [line for line in self.sandbox.log(self.name).split("\n")[:-1] if text in line]

    def wait_until(self, description, condition):
        """Waits for the condition, but fails at once if the program exits without meeting it."""
        wait_until(f"{self.name}: {description}",
                   lambda: self.process.poll() is not None or condition())
        if self.process.returncode is not None:
            ensure(condition(), f"{self.name} exited with {self.process.returncode}")

    def wait_for(self, text):
        self.wait_until(repr(text), lambda: self.lines(text))

    def signal(self, number):
        self.process.send_signal(number)

    def expect_exit(self, status):
        ensure_equal(f"exit status of {self.name}", status, self.process.wait(TIMEOUT_SECONDS))


def config_cache(store, start, prefix):
    def put(key, text, **fields):
        return {"op": "put", "key": f"{prefix}/{key}", "text": text, **fields}

    def delete(key):
        return {"op": "delete", "key": f"{prefix}/{key}"}

    def wait_until_equal(program):
        def is_equal():
            stored = {key: item["value"] for key, item in store.items(f"{prefix}/").items()}
            lines = program.lines(" at revision ")
            return lines and json.loads(lines[-1].split(": ", 1)[1]) == stored

        program.wait_until("the cache equals the store", is_equal)

    # More than one page.
    store.apply(*(put(number, "old") for number in range(120)))
    live = start("live", f"{prefix}/")
    paused = start("paused", f"{prefix}/", endpoints=[store.http[VICTIM]])
    yield
    live.wait_for("listed")
    store.apply(put("Århus", "smørrebrød"), delete(0))
    wait_until_equal(live)
    wait_until_equal(paused)
    paused.signal(signal.SIGSTOP)
    yield
    store.apply(put(1, "during the failover"))
    yield
    store.apply(put(2, "new"), delete(3), put(4, "brief", ttl="1ms"))
    wait_until("the expiry", lambda: not store.value(f"{prefix}/4"))
    wait_until_equal(live)
    ensure_equal("lists without a compaction", 1, len(live.lines("listed")))
    yield
    paused.signal(signal.SIGCONT)
    wait_until_equal(paused)
    ensure_equal("lists after a compaction", 2, len(paused.lines("listed")))
    yield "the cache equals the store after a failover and after a compaction"


def service_registration(store, start, prefix):
    killed, paused = (start(name, f"{prefix}/{name}", f"{name}:80") for name in ("a", "b"))
    yield
    killed.wait_for("registered")
    paused.wait_for("registered")
    before = store.items(prefix)
    ensure_equal("addresses", ["a:80", "b:80"], [item["value"] for item in before.values()])
    # Nothing renews this session, so its expiry shows that the programs renew theirs.
    control = store.call("POST", "/v1/sessions?ttl=10s")["session"]
    yield
    yield
    wait_until("one TTL", lambda: store.send("GET", f"/v1/sessions/{control}").status_code == 404)
    ensure_equal("registrations after the failover", before, store.items(prefix))
    kill(killed.process)
    paused.signal(signal.SIGSTOP)
    yield
    wait_until("the registrations expire", lambda: not store.items(prefix))
    paused.signal(signal.SIGCONT)
    paused.wait_until("a new registration", lambda: len(paused.lines("registered")) == 2)
    ensure_equal("address", "b:80", store.value(f"{prefix}/b"))
    paused.signal(signal.SIGINT)
    paused.expect_exit(0)
    ensure_equal("registrations after Ctrl-C", {}, store.items(prefix))
    yield "the key survives a failover, and disappears with its process"


def leader_election(store, start, name):
    key = f"{name}/last-run-by"

    def lock():
        return store.call("GET", f"/v1/locks/{name}")

    def wait_until_working(candidate):
        revision = store.items(key).get(key, {}).get("revision", 0)
        programs[candidate].wait_until("its work", lambda: any(
            item["value"] == candidate and item["revision"] > revision
            for item in store.items(key).values()
        ))
        ensure_equal("leader", candidate, store.call("GET", f"/v1/elections/{name}")["value"])

    programs = {candidate: start(candidate, name, candidate) for candidate in ("a", "b")}
    yield
    wait_until("two candidates", lambda: lock()["waiting"])
    before = lock()
    first, second = before["holders"][0]["value"], before["waiting"][0]["value"]
    yield
    yield
    wait_until_working(first)
    ensure_equal("election after the failover", before, lock())
    ensure_equal("terms of the standby", [], programs[second].lines("leads"))
    programs[first].signal(signal.SIGSTOP)
    yield
    wait_until_working(second)
    programs[first].signal(signal.SIGCONT)
    programs[first].wait_until("a new campaign", lambda: lock()["waiting"])
    ensure_equal("terms of the former leader", 1, len(programs[first].lines("leads")))
    programs[second].signal(signal.SIGINT)
    programs[second].expect_exit(0)
    ensure_equal("leader after Ctrl-C", first, lock()["holders"][0]["value"])
    yield "one leader across a failover, and a successor after a pause and after Ctrl-C"


def fenced_job(store, start, name):
    def progress():
        """Each step is saved once and in order if the value equals the number of writes."""
        item = store.items(f"{name}/").get(f"{name}/progress", {"value": "0", "version": 0})
        ensure_equal("writes of the progress", int(item["value"]), item["version"])
        return item["version"]

    workers = [start(worker, name, "1000000") for worker in ("a", "b")]
    short = start("short", f"short-{name}", "2")
    yield
    wait_until("a step", lambda: any(worker.lines("saved") for worker in workers))
    first, second = sorted(workers, key=lambda worker: not worker.lines("saved"))
    wait_until("a standby", lambda: store.call("GET", f"/v1/locks/{name}")["waiting"])
    short.expect_exit(0)
    ensure_equal("steps of the short job", "2", store.value(f"short-{name}/progress"))
    yield
    yield
    step = progress() + 1
    first.wait_for(f"saved step {step}")
    ensure_equal("grants to the standby", [], second.lines("acquired"))
    first.signal(signal.SIGSTOP)
    yield
    second.wait_for("saved step")
    first.signal(signal.SIGCONT)
    first.expect_exit(1)
    first.wait_for("was rejected: the lock is lost")
    ensure(progress() > step, "the successor did not continue the job")
    yield "the job continues after a failover, and the stale write of a paused worker is rejected"


def counter(store, start, key):
    def deliver(program, events):
        program.process.stdin.write("".join(f"event-{event}\n" for event in events).encode())
        program.process.stdin.flush()

    first = start("first", key)
    yield
    deliver(first, [0])
    first.wait_for("counted event-0")
    yield
    deliver(first, range(1, 300))
    yield
    first.process.stdin.close()
    first.expect_exit(0)
    ensure_equal("count after the failover", "300", store.value(key))
    restarted = start("restarted", key)
    deliver(restarted, range(290, 310))
    restarted.process.stdin.close()
    # HTTP would trim this ID to one that has been counted.
    invalid = start("invalid", key)
    deliver(invalid, ["0 "])
    invalid.process.stdin.close()
    yield
    restarted.expect_exit(0)
    invalid.expect_exit(1)
    invalid.wait_for("invalid event ID")
    ensure_equal("count after a redelivery", "310", store.value(key))
    yield "each event is counted once across a failover and a redelivery"


def private_ca(store):
    """The programs trust the CA in HEARTH_CA, and report a certificate from another CA."""
    sandbox = store.sandbox
    for name in "trusted", "other":
        init = sandbox.start(name, beside_hearthd("hearth"), "security", "init", "--dir", name,
                             f"n1={sandbox.host}")
        ensure_equal("exit status of security init", 0, init.wait(TIMEOUT_SECONDS))
    node = Node(
        sandbox, "n1", "--security-tls-cert", "trusted/n1/server.crt",
        "--security-tls-key", "trusted/n1/server.key", "--security-tokens", store.tokens,
    )
    node.start()
    url, ca_file = f"https://{node.http}", str(sandbox.directory / "trusted/ca.crt")
    wait_until(url, lambda: requests.get(f"{url}/readyz", verify=ca_file, timeout=30).ok)
    for language in "rust", "python":
        for ca, expected in ("trusted", "listed at revision"), ("other", "HEARTH_CA"):
            env = [f"HEARTH_CA={ca}/ca.crt", f"HEARTH_TOKEN={ADMIN_TOKEN}"]
            program = Program(store, language, "config_cache", ca, endpoints=[url], env=env)
            program.wait_for(expected)
            kill(program.process)
    sandbox.passed("both languages use HEARTH_CA, and report an untrusted certificate")


def run(sandbox):
    store = Store(sandbox)
    token = store.call("POST", "/v1/tokens", json={"name": "examples", "role": "write"})["token"]
    os.environ["HEARTH_TOKEN"] = token

    def scenario(function, language):
        def start(*arguments, **options):
            return Program(store, language, function.__name__, *arguments, **options)

        return function(store, start, f"{language}-{function.__name__}")

    # The registration waits for a TTL in phase 4, while the paused programs lose their sessions.
    scenarios = {
        f"{function.__name__} in {language}": scenario(function, language)
        for function in (leader_election, fenced_job, config_cache, counter, service_registration)
        for language in ("rust", "python")
    }

    def advance():
        return {name: next(generator) for name, generator in scenarios.items()}

    advance()
    advance()
    store.make_victim_lead()
    advance()
    store.kill(VICTIM)
    advance()
    revision = store.apply({"op": "put", "key": "marker", "text": ""})
    store.call("POST", "/v1/compact", json={"revision": revision})
    store.start(VICTIM)
    old = f"/v1/kv?revision={revision - 1}"
    wait_until("the compaction", lambda: store.send("GET", old, VICTIM).status_code == 410)
    for name, result in advance().items():
        sandbox.passed(f"{name}: {result}")
    private_ca(store)


with Sandbox("examples", None) as examples_sandbox:
    run(examples_sandbox)
