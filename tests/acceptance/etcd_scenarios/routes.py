"""Calls every route and RPC, and tells whether the server let the client pass."""

import contextlib
import http.client
import pathlib
import re
import ssl
import typing

from .sandbox import TIMEOUT_SECONDS, ensure, ensure_equal
from .services import encode

ROOT = pathlib.Path(__file__).resolve().parents[3]
PASSED, UNAUTHENTICATED, FORBIDDEN, UNAVAILABLE = "+uf-"
# The first lease has the key app/leased. No lease or member has the second ID.
LEASE, UNKNOWN = 1 << 60, 1 << 61
KEY, NOBODY = {"key": b"app/k"}, {"name": "nobody"}
LEADER = {"leader": {"name": b"app/l", "key": b"app/l/0", "rev": 1, "lease": UNKNOWN}}
# For a call that would change the policy. Hearth authorizes a call before it decodes it.
MALFORMED = "?"

# The body of each RPC. No request changes the outcome of another.
RPCS = {
    **dict.fromkeys("LeaseLeases MemberList Hash HashKV Defragment Snapshot Status Alarm AuthStatus "
                    "UserList RoleList".split(), {}),
    **dict.fromkeys("LeaseRevoke MemberRemove MemberPromote".split(), {"ID": UNKNOWN}),
    **dict.fromkeys("UserDelete UserChangePassword UserRevokeRole".split(), NOBODY),
    **dict.fromkeys("AuthEnable AuthDisable".split(), MALFORMED),
    **dict.fromkeys("Range Put DeleteRange Unlock".split(), KEY),
    **dict.fromkeys("Lock Campaign".split(), {"name": b"app/l", "lease": UNKNOWN}),
    **dict.fromkeys("Proclaim Resign".split(), LEADER),
    **dict.fromkeys("Leader Observe".split(), {"name": b"app/e"}),
    **dict.fromkeys("LeaseKeepAlive LeaseTimeToLive".split(), {"ID": LEASE}),
    **dict.fromkeys("RoleDelete RoleRevokePermission".split(), {"role": "nobody"}),
    **dict.fromkeys("UserGet RoleAdd".split(), {"name": "app"}),
    "Txn": {"success": [{"request_put": {"key": b"app/leased", "lease": LEASE}}]},
    "RangeStream": "\n\x05app/k",
    "Compact": {"revision": UNKNOWN},
    "Watch": {"create_request": KEY},
    "LeaseGrant": {"TTL": 3600},
    "MemberAdd": {"peerURLs": ["http://127.0.0.1:1", "http://127.0.0.1:2"], "isLearner": True},
    "MemberUpdate": {"ID": UNKNOWN, "peerURLs": ["http://127.0.0.1:3"]},
    "MoveLeader": {"targetID": UNKNOWN},
    "Authenticate": {"name": "app", "password": "password-of-app"},
    "UserAdd": {"name": "app", "options": {"no_password": True}},
    "UserGrantRole": {"user": "nobody", "role": "app"},
    "RoleGet": {"role": "app"},
    "RoleGrantPermission": NOBODY | {"perm": KEY},
    "Health/Check": "",
    "Health/Watch": "",
}
# The target and body of the HTTP routes that need more than PARAMETERS.
REQUESTS = {
    "PUT /age": ("/age", {"name": "app/k", "age": 1}),
    "POST /v1/txn": ("/v1/txn", {"then": [{"op": "get", "key": "app/k"}]}),
    "POST /v1/batch": ("/v1/batch", {"operations": [{"op": "delete", "key": "app/k"}]}),
    "POST /v1/tables/{table}": ("/v1/tables/app/", {"rows": []}),
    "POST /v1/indexes/{index}": ("/v1/indexes/app/:by:a?limit=0", {}),
    "PUT /v1/kv/{key}": (f"/v1/kv/app/leased?session={LEASE}", None),
    "DELETE /v1/sessions/{id}": (f"/v1/sessions/{UNKNOWN}", None),
    "POST /v1/cluster/upgrade": ("/v1/cluster/upgrade?dry_run=true", None),
    **{route: (f"{route.split()[1]}?prefix=app/k", None)
       for route in ("GET /age", "GET /ages", "GET /v1/kv", "DELETE /v1/kv", "GET /v1/history",
                     "GET /v1/changes", "GET /v1/changes/summary", "GET /v1/watch", "GET /v1/locks")},
    **{f"{method} /v1/{kind}/{{name}}": (f"/v1/{kind}/app/k?session={UNKNOWN}", None)
       for method in ("PUT", "DELETE") for kind in ("locks", "elections")},
}
PARAMETERS = {"key": "app/k", "name": "app/k", "id": LEASE, "member": "nobody", "token": "nobody",
              "file": "main.js", "index": "invalid", "table": "app/k"}


class Route(typing.NamedTuple):
    path: str
    gateway: str
    action: str

    @property
    def name(self):
        return re.sub(r"^/grpc.health.v1.|^/.*/", "", self.path)


# The routes of node/examples/hosted.rs, which have their own listener.
APPLICATION_ROUTES = [Route(f"GET /roles/{role}", "", action) for role, action in
                      (("read", "ReadRoute"), ("write", "Write"), ("admin", "Administer"))]


def all_routes():
    """A unit test generates the page from the server's route tables."""
    page = (ROOT / "docs/reference/actions.md").read_text()
    routes = [Route(*row) for row in re.findall(r"\| `(.*?)` \| (?:`(.*)` )?\| (\w+) \|", page)]
    ensure_equal("the number of routes", page.count("\n| `"), len(routes))
    return routes + APPLICATION_ROUTES


class Client:
    """`files` are the CA and, optionally, a certificate and its key."""

    def __init__(self, http_address, etcd_address, token=None, basic=None, files=(), app=None):
        self.app = app
        self.http, self.etcd, self.token, self.basic = http_address, etcd_address, token, basic
        self.files, self.tls = files, files and ssl.create_default_context(cafile=files[0])
        # If this is a dictionary, it keeps connections by address, to save TLS handshakes.
        self.idle = None
        if files[1:]:
            self.tls.load_cert_chain(*files[1:])

    def send(self, method, target, body=None, may_reconnect=True):
        """Returns the status and the first line of the body, which may never end."""
        is_etcd = target.startswith("/v3/")
        address = self.etcd if is_etcd else self.app if target.startswith("/roles/") else self.http
        headers = {"content-type": "application/json"}
        if self.token:
            scheme = f"Basic {self.basic}" if self.basic else f"Bearer {self.token}"
            headers["authorization"] = self.token if is_etcd else scheme
        idle = self.idle.setdefault(address, []) if self.idle is not None else []
        try:
            connection = idle.pop()
        except IndexError:
            connection = (
                http.client.HTTPSConnection(address, timeout=TIMEOUT_SECONDS, context=self.tls)
                if self.tls else http.client.HTTPConnection(address, timeout=TIMEOUT_SECONDS))
        with contextlib.ExitStack() as cleanup:
            cleanup.callback(connection.close)
            is_reused = connection.sock is not None
            try:
                connection.request(method, target, None if body is None else encode(body).encode(), headers)
                response = connection.getresponse()
            except (ConnectionError, ssl.SSLEOFError) as error:
                # The node may close an idle connection, or one whose TLS handshake is late because
                # hundreds of threads compete in this process.
                if not (is_reused or may_reconnect and isinstance(error, ssl.SSLEOFError)):
                    raise
                return self.send(method, target, body, may_reconnect and is_reused)
            line = response.readline().decode(errors="replace")
            if self.idle is not None and response.length is not None:
                response.read()
                cleanup.pop_all()
                idle.append(connection)
            return response.status, line

    def call_grpc(self, path, request):
        # gRPC does not support a fork after it has started, so only the scenario imports it.
        import grpc

        if self.tls:
            ca, *pair = (file.read_bytes() for file in self.files)
            channel = grpc.secure_channel(self.etcd, grpc.ssl_channel_credentials(ca, *pair[::-1]))
        else:
            channel = grpc.insecure_channel(self.etcd)
        metadata = [("token", self.token)] if self.token else []
        with channel:
            try:
                next(channel.unary_stream(path)(request.encode(), TIMEOUT_SECONDS, metadata,
                                                wait_for_ready=True))
                return 200, ""
            except grpc.RpcError as error:
                return 503 if error.code() == grpc.StatusCode.UNAVAILABLE else 400, error.details()

    def outcome(self, route, body=None):
        if route.gateway:
            status, text = self.send("POST", route.gateway, RPCS[route.name] if body is None else body)
        elif route.path.startswith("/"):
            status, text = self.call_grpc(route.path, RPCS[route.name])
        else:
            method, template = route.path.split()
            request = REQUESTS.get(route.path) or (template.format(**PARAMETERS), None)
            status, text = self.send(method, *request)
            ensure("no endpoint" not in text[:200], f"{request}: {text}")
            ensure(status != 404 or route not in APPLICATION_ROUTES, f"{request} is not served")
            # A successful response may quote other denials, as the logs do.
            text = text if status >= 400 else ""
        if status == 401 or re.search("user name is empty|invalid auth token|authentication f", text):
            return UNAUTHENTICATED
        if status == 403 or "permission denied" in text:
            return FORBIDDEN
        # On a busy machine, the program can time out after it has started.
        has_started = status == 504 and route.action == "RunProgram"
        return UNAVAILABLE if status in (503, 504) and not has_started else PASSED
