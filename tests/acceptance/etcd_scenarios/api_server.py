"""A real kube-apiserver, and a client that retries as Kubernetes' controllers do."""

import json
import secrets
import time

import requests
import urllib3

from .sandbox import TIMEOUT_SECONDS, Failure, ensure, run, wait_until

# The API server generates a self-signed certificate.
urllib3.disable_warnings(urllib3.exceptions.InsecureRequestWarning)


class Expired(Failure):
    """A watch ended with 410 Gone."""


def version(resource):
    return int(resource["metadata"]["resourceVersion"])


class ApiServer:
    """`requests` counts the completed requests, and `retries` the transient errors."""

    def __init__(self, sandbox, cluster, *flags):
        address, token = sandbox.address(), secrets.token_hex()
        sandbox.write("users.csv", f"{token},admin,admin,system:masters\n")
        key = sandbox.directory / "accounts.key"
        if not key.exists():
            run("openssl", "ecparam", "-genkey", "-name", "prime256v1", "-noout", "-out", key)
        self.process = sandbox.start(
            "kube-apiserver", "kube-apiserver", "--etcd-servers", ",".join(cluster.urls),
            "--bind-address", sandbox.host, "--secure-port", address.split(":")[1],
            "--advertise-address", "192.0.2.1", "--service-cluster-ip-range", "10.0.0.0/24",
            "--cert-dir", "certs", "--token-auth-file", "users.csv",
            "--service-account-issuer", "https://issuer.invalid",
            "--service-account-key-file", key, "--service-account-signing-key-file", key, *flags,
        )
        self.url, self.requests, self.retries = f"https://{address}", 0, 0
        self.session = requests.Session()
        self.session.trust_env = self.session.verify = False
        self.session.headers["Authorization"] = f"Bearer {token}"
        wait_until("kube-apiserver", lambda: self.process.poll() is not None or self.is_ready())
        ensure(self.process.poll() is None, "kube-apiserver exited")

    def is_ready(self):
        return self.session.get(f"{self.url}/readyz", timeout=30).ok

    def send(self, method, path, body=None, stream=False, **query):
        """Returns the first definite response, and whether an earlier attempt may have applied."""
        deadline, retried = time.monotonic() + TIMEOUT_SECONDS, False
        while True:
            response = self.session.request(
                method, self.url + path, params=query, json=body, stream=stream,
                timeout=TIMEOUT_SECONDS,
            )
            if response.status_code < 500 and response.status_code != 429:
                self.requests += 1
                return response, retried
            ensure(time.monotonic() < deadline, f"{method} {path}: {response.text:.500}")
            response.close()
            self.retries, retried = self.retries + 1, True
            time.sleep(0.2)

    def status(self, method, path, body=None, **query):
        return self.send(method, path, body, **query)[0].status_code

    def get(self, path, **query):
        return parse(self.send("GET", path, **query)[0])

    def create(self, path, name, **fields):
        response, retried = self.send("POST", path, {"metadata": {"name": name}, **fields})
        if retried and response.status_code == 409:
            return self.get(f"{path}/{name}")
        return parse(response)

    def update(self, path, resource):
        """Updates a resource that has no other writer."""
        response, retried = self.send("PUT", path, resource)
        return self.get(path) if retried and response.status_code == 409 else parse(response)

    def delete(self, path):
        response, retried = self.send("DELETE", path)
        if not (retried and response.status_code == 404):
            parse(response)

    def namespace(self):
        """Creates a namespace and returns its path and resource version."""
        name = f"test-{secrets.token_hex(6)}"
        return f"/api/v1/namespaces/{name}", version(self.create("/api/v1/namespaces", name))

    def watch(self, path, after):
        """Opens a watch and returns its (type, resource) events after the version `after`."""

        def connect():
            response, _ = self.send("GET", path, stream=True, watch=1, resourceVersion=after)
            ensure(response.ok, f"watch {path}: status {response.status_code}")
            return response

        def events(response):
            nonlocal after
            deadline = time.monotonic() + TIMEOUT_SECONDS
            while True:
                with response:
                    for line in response.iter_lines(chunk_size=1 << 20):
                        event = json.loads(line)
                        if event["type"] != "ERROR":
                            after = version(event["object"])
                            yield event["type"], event["object"]
                        elif event["object"]["code"] == 410:
                            raise Expired(f"watch {path}: {event['object']['message']}")
                ensure(time.monotonic() < deadline, f"the watch of {path} keeps ending")
                self.retries += 1
                time.sleep(0.2)
                response = connect()

        return events(connect())


def parse(response):
    request = response.request
    if not response.ok:
        raise Failure(f"{request.method} {request.path_url}: {response.text:.500}")
    return response.json()
