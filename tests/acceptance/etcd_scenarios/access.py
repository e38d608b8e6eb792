"""Every route and RPC, for every kind of principal, in every state of a node.

The outcomes are compared with access.txt, which HEARTH_TRANSCRIPTS=write regenerates, and with etcd.
One voter has two learners, which get the requests: one relies on the users alone, and the other has
TLS, `security.client_cert_auth` and a token file. Two compute-only nodes have the same settings. All
four run the example `hosted`, which adds the routes of an application.
"""

import base64
import concurrent.futures
import contextlib
import difflib
import json
import os
import pathlib
import shutil
import socket
import threading

import requests

from hearth_node import Node

from .cluster import Cluster
from .routes import LEASE, MALFORMED, PASSED, ROOT, RPCS, UNAVAILABLE, Client, all_routes
from .sandbox import beside_hearthd, ensure, ensure_equal, run, wait_until

GOLDEN = pathlib.Path(__file__).with_suffix(".txt")
USERS = {"root": None, "app": (2, b"app"), "reader": (0, b"app"), "other": (2, b"other")}
TOKENS = {"admin": [], "write": ["app/"], "read": []}
LEGEND = """\
Outcomes: + passes authorization, u unauthenticated, f forbidden, - unavailable,
~ passes authorization, but the handler may then need a quorum, . needs a store.
Each column has these principals, from left to right. The requests are about app/.

  Node without settings                        Node with client_cert_auth and a token file
  a  anonymous                                 n  no certificate
  x  unknown API token                         P  password of root, without a certificate
  R  login token of root                       C  certificate of root
  w  password of a user who may write app/     c  certificate of the user w
  r  login token of a user who may read app/   s  certificate of root, password of the user o
  o  login token of a user with other keys     z  certificate that names no user
  A  API token with the role admin             b  certificate that the file binds to read
  t  API token that may write app/             F  admin token in the file
  v  API token that may read everything
"""
PRINCIPALS = "axRwroAtvnPCcszbF"
# These actions involve no data, and follow the stored policy while the current one is unknown.
STORED = {"Public", "Discover", "Probe", "Monitor", "Compute"}
# The routes that a compute-only node serves.
STORELESS = "GET /cpu", "GET /local_program", "POST /local_program", "GET /metrics", "GET /livez", "GET /roles/"
# For a node that cannot serve, so that thousands of requests fail soon.
IMPATIENT = "--request-timeout=500ms"
PATIENT = "--request-timeout=60s"


def call(client, path, **body):
    status, text = client.send("POST", path, body)
    ensure(status < 300, f"{path}: {status} {text}")
    return json.loads(text)


def add_users(client):
    for name, permission in USERS.items():
        call(client, "/v3/auth/user/add", name=name, password=f"password-of-{name}")
        call(client, "/v3/auth/role/add", name=name)
        call(client, "/v3/auth/user/grant", user=name, role=name)
        if permission:
            kind, key = permission
            call(client, "/v3/auth/role/grant", name=name,
                 perm={"permType": kind, "key": key + b"/", "range_end": key + b"0"})


def add_keys(client):
    call(client, "/v3/lease/grant", ID=LEASE, TTL=3600)
    call(client, "/v3/kv/put", key=b"app/leased", lease=LEASE)
    call(client, "/v3/kv/put", key=b"app/e/0")


def protect(client):
    add_keys(client)
    add_users(client)
    call(client, "/v3/auth/enable")


def log_in(client):
    return {name: call(client, "/v3/auth/authenticate", name=name,
                       password=f"password-of-{name}")["token"] for name in USERS}


class Relay:
    """Forwards TCP to `target`. While `is_narrow`, it drops the rest of a connection after 64 KiB."""

    def __init__(self, address, target):
        self.is_narrow, self.has_dropped, self.target = False, False, tuple(target.split(":"))
        host, port = address.split(":")
        self.listener = socket.create_server((host, int(port)))
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        while True:
            with contextlib.suppress(OSError):
                ends = self.listener.accept()[0], socket.create_connection(self.target)
                for pair in ends, ends[::-1]:
                    pair[0].setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    threading.Thread(target=self.forward, args=pair, daemon=True).start()

    def forward(self, source, sink):
        total = 0
        with contextlib.suppress(OSError):
            while data := source.recv(16384):
                total += len(data)
                if self.is_narrow and total > 65536:
                    self.has_dropped = True
                else:
                    sink.sendall(data)
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)


class RelayedNode(Node):
    """Its peers reach it through `relay`."""

    def __init__(self, sandbox, name, *flags, files=()):
        self.advertised = sandbox.address()
        super().__init__(
            sandbox, name, f"--peer-advertise={self.advertised}",
            "--compute-local-program-path=/bin/true", "--storage-checkpoint-interval=1d", *flags)
        self.relay = Relay(self.advertised, self.peer)
        self.anonymous = Client(self.http, self.etcd, files=files)

    def restart(self, *flags, hearthd=None):
        """Starts the node with an empty log. Waits for readiness only with `PATIENT`."""
        self.kill()
        self.log.write_text("")
        self.start(*flags, hearthd=hearthd)
        path = "/readyz" if PATIENT in flags else "/livez"
        self.wait_until(f"to answer {path}", lambda: self.anonymous.send("GET", path)[0] == 200)


class HostingNode(RelayedNode):
    """It serves an application at `app`."""

    def __init__(self, sandbox, name, *flags, files=()):
        self.app = sandbox.address()
        super().__init__(sandbox, name, f"--app-listen={self.app}", *flags, files=files)
        if "--compute-only" in flags:
            self.etcd = None

    def start(self, *flags, hearthd=None):
        super().start(*flags, hearthd=hearthd or beside_hearthd("examples") / "hosted")


class Survey:
    def __init__(self, sandbox):
        self.sandbox, self.routes, self.columns = sandbox, all_routes(), {}
        files = self.files = sandbox.directory / "security"
        self.hearth("security", "init", f"n3={sandbox.host}", "--dir", files)
        tokens = (files / "n3/tokens.toml").read_text()
        sandbox.write("tokens.toml", tokens + '[[certificate]]\nname="bound"\nrole="read"\nrevoked=false')
        for name in "root", "app", "stranger", "bound":
            self.hearth("security", "client", name, "--role=admin", "--dir", files)
        self.voter = RelayedNode(sandbox, "n1")
        secure = (
            *(f"--{listener}-tls-{flag}={files}/n3/server.{kind}" for listener in ("security", "app")
              for flag, kind in (("cert", "crt"), ("key", "key"))),
            f"--security-client-ca={files}/ca.crt", "--security-client-cert-auth",
            "--app-client-certs", "--security-tokens=tokens.toml",
            # The other members require no credentials.
            "--security-peer-allow-plaintext")

        def pair(prefix, flag):
            flags = f"--join={self.voter.advertised}", flag
            return (HostingNode(sandbox, f"{prefix}2", *flags),
                    HostingNode(sandbox, f"{prefix}3", *flags, *secure, files=[files / "ca.crt"]))

        self.learners, self.compute = pair("n", "--cluster-role=learner"), pair("c", "--compute-only")
        self.compute[0].flags.append("--no-auth")
        self.tokens = dict.fromkeys([*USERS, *TOKENS], "login.cm9vdA.AAAA")

    def hearth(self, *arguments):
        return run(beside_hearthd("hearth"), *arguments)

    def start_learners(self, *flags, is_narrow=False):
        for node in self.learners:
            node.kill()
            node.relay.is_narrow, node.relay.has_dropped = is_narrow, False
            node.restart(*flags)
            if is_narrow:
                node.await_log("the store is open")
                wait_until("a large transfer", lambda: node.relay.has_dropped)

    def destroy(self):
        for node in self.voter, *self.learners:
            node.kill()
            shutil.rmtree(node.data_dir)

    def issue_credentials(self):
        self.tokens = log_in(self.voter.anonymous)
        self.root = Client(self.voter.http, self.voter.etcd, self.tokens["root"])
        for role, prefixes in TOKENS.items():
            self.tokens[role] = call(self.root, "/v1/tokens", name=f"{role}-token", role=role,
                                     prefixes=prefixes)["token"]

    def clients(self, nodes):
        def client(node, name=None, has_password=False, files=()):
            basic = has_password and base64.b64encode(f"{name}:password-of-{name}".encode()).decode()
            return Client(node.http, node.etcd, self.tokens.get(name, name), basic, files, node.app)

        def secure(certificate, *secret):
            pair = [self.files / f"{certificate}.{kind}" for kind in ("crt", "key") if certificate]
            return client(nodes[1], *secret, files=[self.files / "ca.crt", *pair])

        names = None, f"hearth_{'1' * 16}_{'1' * 64}", *USERS, *TOKENS
        return [*(client(nodes[0], name, name == "app") for name in names),
                secure(None), secure(None, "root", True), secure("root"), secure("app"),
                secure("root", "other", True), secure("stranger"), secure("bound"),
                secure(None, (self.files / "admin.token").read_text().strip())]

    def record(self, state, is_serving=True):
        clients = self.clients(self.learners)
        for client in clients:
            client.idle = {}
        if is_serving:
            # A linearizable read, after which the node has the latest policy.
            for client in clients[PRINCIPALS.index("R")], clients[-1]:
                call(client, "/v3/kv/range", key=b"app/k")

        def outcome(client, route):
            # Once it is admitted, this call outlasts any outage, so send one that fails at once.
            is_endless = route.name == "Observe" and not is_serving and client in clients[-2:]
            return client.outcome(route, MALFORMED if is_endless else None)

        with concurrent.futures.ThreadPoolExecutor(8 if is_serving else 200) as pool:
            rows = [[pool.submit(outcome, it, route) for it in clients] for route in self.routes]
        rows = ["".join(cell.result() for cell in row) for row in rows]
        if not is_serving:
            basic = base64.b64encode(f"admin:{clients[-1].token}".encode()).decode()
            for client in clients[-1], Client(clients[-1].http, None, "-", basic, clients[-1].files):
                ensure_equal(f"logs while {state}", 200, client.send("GET", "/v1/logs?node=n3")[0])
            for route, row, decided in zip(self.routes, rows, self.columns["serving"]):
                for principal, outcome, right in zip(PRINCIPALS, row, decided):
                    ensure(outcome in (right, UNAVAILABLE) or outcome == PASSED and route.action in STORED,
                           f"{route.name} for {principal} while {state}: {outcome}, not {right}")
            # The file's principals are admitted at once. Whether the handler then times out varies.
            rows = [row[:-2] + "".join("~" if decided[i] == PASSED else row[i] for i in (-2, -1))
                    for row, decided in zip(rows, self.columns["serving"])]
        self.columns[state] = rows
        self.sandbox.passed(f"{len(rows) * len(clients)} requests while {state}")

    def record_compute_only(self, state, timeout):
        for node in self.compute:
            node.restart(timeout)
        clients = self.clients(self.compute)
        with concurrent.futures.ThreadPoolExecutor(8 if timeout == PATIENT else 200) as pool:
            rows = [[pool.submit(it.outcome, route) for it in clients if route.name.startswith(STORELESS)]
                    for route in self.routes]
        rows = ["".join(cell.result() for cell in row) for row in rows]
        for route, row, decided in zip(self.routes, rows, self.columns["serving"]):
            for principal, outcome, right in zip(PRINCIPALS, row, decided):
                ensure(outcome == right or outcome == UNAVAILABLE and timeout == IMPATIENT,
                       f"{route.name} for {principal} while {state}: {outcome}, not {right}")
        for node in self.compute:
            node.kill()
        self.columns[state] = [row or "." for row in rows]
        self.sandbox.passed(f"{sum(map(len, rows))} requests while {state}")

    def check_user_without_permissions(self):
        call(self.root, "/v3/auth/user/add", name="idle", password="password")
        client = Client(None, None, "-", base64.b64encode(b"idle:password").decode(), app=self.learners[0].app)
        ensure_equal("a user without permissions", 403, client.send("GET", "/roles/read")[0])

    def render(self):
        """States with the same outcomes share a column."""
        states = {}
        for state, rows in self.columns.items():
            states.setdefault(tuple(rows), []).append(state)
        lines = [f"Column {n}: {'; '.join(names)}" for n, names in enumerate(states.values(), 1)]
        rows = [("", *map(str, range(1, len(states) + 1))), ("", *[PRINCIPALS] * len(states)),
                *zip((route.name for route in self.routes), *states)]
        rows = [f"{name:43}{' '.join(f'{cell:17}' for cell in cells)}".rstrip() for name, *cells in rows]
        return "\n".join([LEGEND, *lines, "", *rows, ""])


def enable_and_crash(survey):
    voter = survey.voter
    voter.restart(PATIENT)
    add_keys(voter.anonymous)
    add_users(voter.anonymous)
    survey.start_learners(PATIENT)
    survey.record("the users are disabled")
    # The table's Defragment wrote the learners' last checkpoint, in which access is open.
    for node in survey.learners:
        node.kill()
        shutil.copytree(node.data_dir, f"{node.data_dir}.open")
    call(voter.anonymous, "/v3/auth/enable")
    survey.issue_credentials()
    survey.start_learners(PATIENT)
    survey.record("serving")
    survey.check_user_without_permissions()
    survey.record_compute_only("compute-only, following the policy", PATIENT)
    call(survey.root, "/v3/kv/put", key=b"large", value=os.urandom(200_000))
    backup = requests.get(f"http://{voter.http}/v1/backup", auth=("root", "password-of-root"))
    (survey.sandbox.directory / "backup").write_bytes(backup.content)
    voter.kill()
    survey.record_compute_only("compute-only, without a policy", IMPATIENT)
    for state in "restarted without a quorum", "restarted without a quorum, from before auth enable":
        survey.start_learners(IMPATIENT)
        for node in survey.learners:
            node.await_log("the store is open")
        survey.record(state, is_serving=False)
        for node in survey.learners:
            node.kill()
            shutil.rmtree(node.data_dir)
            shutil.copytree(f"{node.data_dir}.open", node.data_dir)


def restore(survey):
    voter = survey.voter
    survey.start_learners(IMPATIENT)
    survey.record("starting", is_serving=False)
    survey.hearth("backup", "restore", survey.sandbox.directory / "backup", "--keep-tokens",
                  "--name=n1", f"--data-dir={voter.data_dir}")
    for node in survey.learners:
        node.kill()
    voter.restart(PATIENT)
    # A restored cluster has no log from which a member could catch up.
    survey.start_learners(IMPATIENT, is_narrow=True)
    survey.record("installing a snapshot", is_serving=False)
    survey.start_learners(PATIENT)
    survey.record("restored")


def join(survey):
    voter = survey.voter
    voter.restart(PATIENT)
    # A joining node stalls at this entry, before the one that enables the users.
    call(voter.anonymous, "/v3/kv/txn", failure=[{"request_put": {"key": b"k", "value": os.urandom(200_000)}}])
    protect(voter.anonymous)
    survey.issue_credentials()
    survey.start_learners(IMPATIENT, is_narrow=True)
    survey.record("joining", is_serving=False)


# Hearth may be stricter for these, depending on the patch release of etcd.
STRICTER = "Compact", "Lease", "Observe", "Status", "Alarm", "MoveLeader"


def compare_with_etcd(survey):
    source = Client(None, Cluster(survey.sandbox, "etcd", nodes=range(1)).endpoints[0])
    protect(source)
    tokens = None, "unknown.1", *log_in(source).values()
    clients = [Client(None, source.etcd, token) for token in tokens]
    for route, row in zip(survey.routes, survey.columns["serving"]):
        if not route.gateway:
            continue
        body = {} if RPCS[route.name] == MALFORMED else None
        etcd = "".join(PASSED if (route.name, principal) == ("AuthDisable", "R")
                       else client.outcome(route, body) for principal, client in zip(PRINCIPALS, clients))
        for principal, expected, actual in zip(PRINCIPALS, etcd, row):
            may_refuse = expected == PASSED and principal != "R" and route.name.startswith(STRICTER)
            ensure(actual == expected or may_refuse, f"{route.name}: etcd {etcd}, Hearth {row}")
    survey.sandbox.passed("Hearth refuses every call that etcd refuses")


def upgrade(survey):
    """The voter has the data of 0.6.0. With BASELINE_HEARTHD, it runs the previous release."""
    voter = survey.voter
    voter.data_dir.mkdir()
    run("tar", "-xzof", ROOT / "raft/tests/fixtures/0.6.0/data.tar.gz", cwd=voter.data_dir)
    voter.restart(PATIENT, hearthd=os.environ.get("BASELINE_HEARTHD"))
    # That data has a root user of its own.
    token = call(voter.anonymous, "/v3/auth/authenticate", name="root", password="root")["token"]
    call(Client(voter.http, voter.etcd, token), "/v3/auth/disable")
    call(voter.anonymous, "/v3/auth/user/delete", name="root")
    add_keys(voter.anonymous)
    add_users(voter.anonymous)
    call(voter.anonymous, "/v3/auth/enable")
    survey.issue_credentials()
    survey.start_learners(PATIENT)
    survey.record("mixed with the previous release")

    # A certificate's unit gives no role, and a login token survives the upgrade.
    files = [survey.files / name for name in ("ca.crt", "unit.crt", "unit.key")]
    run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/OU=read/CN=unit",
        "-addext", "basicConstraints=CA:FALSE", "-CA", files[0], "-CAkey", survey.files / "ca.key",
        "-out", files[1], "-keyout", files[2])
    node = survey.learners[1]
    node.flags = [flag for flag in node.flags if flag != "--security-client-cert-auth"]
    for it in voter, node:
        it.restart(PATIENT)
    clients = Client(node.http, node.etcd, files=files), survey.root
    commit = (beside_hearthd("hearth"), "--endpoints", voter.http, "--token", survey.tokens["admin"],
              "cluster", "upgrade", "--commit", "--yes")
    # Without a new feature level, the command succeeds and prints nothing.
    wait_until("the upgrade", lambda: run(*commit) is not None)
    ensure_equal("upgraded", [403, 200], [it.send("GET", "/v1/kv?limit=1")[0] for it in clients])


def table(sandbox):
    survey = Survey(sandbox)
    for states in enable_and_crash, restore, join, upgrade:
        states(survey)
        survey.destroy()
    compare_with_etcd(survey)
    if os.environ.get("HEARTH_TRANSCRIPTS") == "write":
        GOLDEN.write_text(survey.render())
    changes = difflib.unified_diff(GOLDEN.read_text().split("\n"), survey.render().split("\n"), n=0)
    changes = "\n".join(changes)
    ensure(not changes, f"the outcomes differ from {GOLDEN.name}:\n{changes}")
    sandbox.passed(f"the outcomes match {GOLDEN.name}")
