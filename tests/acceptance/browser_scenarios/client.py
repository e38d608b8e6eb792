"""The requests that the scenarios make outside the browser."""

import base64
import http.client
import json
import urllib.parse

from etcd_scenarios.sandbox import TIMEOUT_SECONDS, ensure
from hearth_node import Node

# Unlike a loopback address, this name is not a secure context, so browsers withhold some APIs.
CONSOLE_HOST = "console.example"


class Client:
    def __init__(self, address):
        self.address, self.url, self.headers = address, f"http://{address}/", {}

    def request(self, method, path, body=None, headers=None):
        """Returns the status and the body. Unlike `requests`, it sends any path unchanged."""
        connection = http.client.HTTPConnection(self.address, timeout=TIMEOUT_SECONDS)
        connection.request(method, path, body, self.headers | (headers or {}))
        response = connection.getresponse()
        return response.status, response.read()

    def call(self, method, path, body=None, headers=None):
        """Returns the JSON response to a request that must succeed."""
        body = json.dumps(body) if isinstance(body, dict) else body
        status, response = self.request(method, path, body, headers)
        ensure(status < 300, f"{method} {path}: {status} {response}")
        return json.loads(response or "null")

    def put(self, key, value, content_type=None, **parameters):
        """Returns the revision of the write."""
        path = f"/v1/kv/{urllib.parse.quote(key, safe='')}?{urllib.parse.urlencode(parameters)}"
        value = value.encode() if isinstance(value, str) else value
        headers = content_type and {"content-type": content_type}
        return self.call("PUT", path, value, headers)["revision"]

    def put_many(self, keys, **fields):
        put = {"op": "put", "text": "x", **fields}
        for start in range(0, len(keys), 1000):
            puts = [put | {"key": key} for key in keys[start : start + 1000]]
            results = self.call("POST", "/v1/batch", {"operations": puts})["results"]
            ensure(all(result["status"] < 300 for result in results), f"batch: {results[0]}")

    def item(self, key):
        """Returns the key's list item with `value` as bytes, or None."""
        query = urllib.parse.urlencode({"prefix": key, "limit": 1, "values": "true"})
        for item in self.call("GET", f"/v1/kv?{query}")["items"]:
            if item["key"] == key:
                return item | {"value": base64.b64decode(item["value"])}
        return None

    def open_session(self, name):
        return self.call("POST", f"/v1/sessions?ttl=1h&name={urllib.parse.quote(name)}")["session"]


class Console(Client):
    """A client of a new single-node cluster, `server`.

    `url` is its console, and `etcd` a client of its etcd gateway.
    """

    def __init__(self, sandbox, name, *flags):
        self.server = Node(sandbox, "n1", "--http-hosts", CONSOLE_HOST, *flags, data_dir=name)
        super().__init__(self.server.http)
        self.port, self.etcd = self.address.split(":")[1], Client(self.server.etcd)
        self.url = f"http://{CONSOLE_HOST}:{self.port}/"
        self.server.start()
        self.server.await_ready()

    def put_binary(self, key, value, lease=0):
        """Writes a key that need not be UTF-8, which only the etcd API accepts."""
        key, value = (base64.b64encode(data).decode() for data in (key, value))
        self.etcd.call("POST", "/v3/kv/put", {"key": key, "value": value, "lease": str(lease)})
