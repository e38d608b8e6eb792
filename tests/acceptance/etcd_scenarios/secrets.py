"""Sends right, mistyped and misplaced secrets, and searches everything that a cluster wrote."""

import base64
import gzip
import http.server
import subprocess
import threading

import requests

from .access import USERS, add_users, call, log_in
from .cluster import Cluster
from .routes import Client
from .sandbox import TIMEOUT_SECONDS, beside_hearthd, ensure, run


def start_collector(address, received):
    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            received.append(self.rfile.read(int(self.headers["content-length"])))
            self.send_response_only(200)
            self.end_headers()

    host, port = address.split(":")
    server = http.server.ThreadingHTTPServer((host, int(port)), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()


def search(sandbox):
    collector, admin, traces, responses = sandbox.address(), sandbox.address(), [], []
    start_collector(collector, traces)
    cluster = Cluster(sandbox, nodes=range(1), flags=[
        "--log-level=trace", f"--trace-endpoint=http://{collector}", "--trace-percent=100",
        f"--http-admin-listen={admin}", "--request-timeout=60s"])
    anonymous = Client(admin, admin)
    add_users(anonymous)
    call(anonymous, "/v3/auth/enable")
    logins = log_in(anonymous)
    root = Client(admin, admin, logins["root"])
    api_token = call(root, "/v1/tokens", name="ci", role="admin")["token"]

    def etcdctl(*arguments, endpoint=admin):
        result = subprocess.run(["etcdctl", "--endpoints", endpoint, "--dial-timeout=30s",
                                 "--command-timeout=30s", *arguments],
                                capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
        responses.append(result.stderr)
        return result.returncode == 0

    tokens = [variant for token in (api_token, logins["app"])
              for variant in (token, token[:-1], token[1:], f"{token}x", token[:30] + token[31:])]
    passwords = [f"password-of-{name}" for name in (*USERS, "ap")]
    sent = []
    for secret in *tokens, "password-of-app", "password-of-ap":
        for pair in f"app:{secret}", f"{secret}:app", secret:
            sent.append(base64.b64encode(pair.encode()).decode())
            responses.append(Client(admin, admin, secret, sent[-1]).send("GET", "/v1/tokens"))
        responses += [
            Client(admin, admin, secret).send("GET", "/v1/tokens"),
            Client(admin, admin, secret).send("POST", "/v3/auth/status", {}),
            root.send("DELETE", f"/v1/tokens/{secret}"),
            root.send("GET", f"/v1/backup?token={secret}"),
            requests.put(f"http://{admin}/v1/kv/k", headers={"origin": f"http://app:{secret}@h"}).text,
            root.send("POST", "/v3/auth/user/delete", {"name": f"app:{secret}"}),
            *(anonymous.send("POST", "/v3/auth/authenticate", body)
              for body in ({"name": secret, "password": "app"}, f"app:{secret}",
                           {"name": "root", "password": secret})),
        ]
    for token in tokens:
        responses += [
            root.send("GET", f"/{token}"), root.send("GET", f"/v1/kv?{token}"),
            root.send("POST", f"/v3/{token}", {}), root.send("DELETE", f"/v1/cluster/members/{token}"),
            root.send("POST", "/v1/tokens", {"name": "a", "role": token}),
            root.send("POST", "/v1/tokens", {"name": token, "role": "read"}),
            requests.get(f"http://{admin}/v1/tokens", headers={"x-request-id": token}).text,
        ]
    delete = "--user=root:password-of-root", "user", "delete", "other"
    ensure(not etcdctl(*delete, endpoint=cluster.endpoints[0]) and etcdctl(*delete)
           and etcdctl(f"--user=ci:{api_token}", "snapshot", "save", sandbox.directory / "snapshot"),
           f"the admin listener, and only it, must serve administration: {responses[-2:]}")
    for command in "diagnose", "backup save backup":
        run(beside_hearthd("hearth"), "--endpoints", admin, "--token", api_token, *command.split(),
            cwd=sandbox.directory)
    cluster.stop(0)

    written = {"traces": b"".join(traces), "responses": repr(responses).encode()}
    for file in sandbox.directory.rglob("*"):
        if file.is_file() and file.name != "ballast":
            data = file.read_bytes().rstrip(b"\0")
            written[str(file)] = gzip.decompress(file.read_bytes()) if file.suffix == ".gz" else data
    ensure(b"/v1/tokens" in written["traces"] and any(name.endswith(".gz") for name in written)
           and "claimed=app" in sandbox.log("hearth0"), "the cluster wrote less than expected")
    for secret in *passwords, *(token[-18:-2] for token in (api_token, *logins.values(), *sent)):
        for name, data in written.items():
            at = data.find(secret.encode())
            ensure(at < 0, f"{name} has a secret: {data[max(at - 200, 0):at + 100]}")
    sandbox.passed(f"no secret in {len(responses)} responses, the traces or {len(written) - 2} files")
