"""Generates a client with openapi-python-client and calls every operation on a real cluster.

The generator exits with 0 even if it omits an operation or a response, so any warning fails the
check, as does an operation that was not called. `openapi.sh` runs this file.
"""

import importlib
import io
import json
import pathlib
import sys

import requests

from etcd_scenarios.cluster import Cluster
from etcd_scenarios.sandbox import (
    TIMEOUT_SECONDS, Sandbox, ensure, ensure_equal, run, wait_until,
)

TOKENS = pathlib.Path(__file__).resolve().parents[2] / "node/tests/tokens.toml"
ADMIN_TOKEN = f"hearth_{'3' * 16}_{'3' * 64}"
# These operations only stream, which the generated client does not support.
STREAMS = {"watch"}
ALL_BYTES = bytes(range(256))
# The token operations need authentication. Long timeouts outlast a stalled machine.
FLAGS = ["--security-tokens", TOKENS, "--compute-local-program-path", "/bin/true",
         "--request-timeout=30s", "--raft-election-timeout-min=4s", "--raft-election-timeout-max=6s",
         "--storage-stall-timeout=9s", "--compute-local-program-post"]


class Api:
    """The generated client. `api.NAME(…)` calls an operation and returns the parsed response."""

    def __init__(self, directory, url):
        self.document = requests.get(f"{url}/openapi.json", timeout=TIMEOUT_SECONDS).json()
        self.operations = {
            operation["operationId"]: operation
            for item in self.document["paths"].values() for operation in item.values()
        }
        (directory / "openapi.json").write_text(json.dumps(self.document))
        # The hooks only format the code.
        (directory / "generator.yaml").write_text("post_hooks: []")
        run(sys.executable, "-m", "openapi_python_client", "generate", "--fail-on-warning",
            "--path", "openapi.json", "--config", "generator.yaml", "--meta", "none",
            "--output-path", "generated", cwd=directory)
        sys.path.insert(0, str(directory))
        self.models = importlib.import_module("generated.models")
        self.types = importlib.import_module("generated.types")
        self.client = importlib.import_module("generated").AuthenticatedClient(
            url, ADMIN_TOKEN, timeout=TIMEOUT_SECONDS, raise_on_unexpected_status=True
        )
        self.called = set()

    def file(self, content):
        return self.types.File(io.BytesIO(content))

    def send(self, name, *arguments, **options):
        tag = self.operations[name]["tags"][0]
        module = importlib.import_module(f"generated.api.{tag}.{name.replace('__', '_')}")
        response = module.sync_detailed(*arguments, client=self.client, **options)
        self.called.add(name)
        return response

    def __getattr__(self, name):
        def call(*arguments, **options):
            response = self.send(name, *arguments, **options)
            status = response.status_code
            ensure(status < 300, f"{name}: {status} {response.content!r:.500}")
            ensure(response.parsed is not None or not response.content, f"{name}: not parsed")
            return response.parsed

        return call


def check_keys(api):
    for key in ["plain", "a/b//c/../d", "/Århus 100%?#+"]:
        written = api.kv_put(key, body=api.file(ALL_BYTES), idempotency_key=key.encode().hex())
        ensure_equal("the key", key, written.key)
        ensure_equal(key, ALL_BYTES, api.kv_get(key).payload.read())
    for content_type, value in [
        ("application/json", b'{ "a" : 1.0 }'), ("application/json", b"not JSON"),
        ("text/plain; charset=utf-16", ALL_BYTES), ("image/png", ALL_BYTES), ("text/html", b""),
    ]:
        api.client.get_httpx_client().put(
            "/v1/kv/typed", content=value, headers={"Content-Type": content_type}
        ).raise_for_status()
        ensure_equal(content_type, value, api.kv_get("typed").payload.read())
    conflict = api.send("kv_put", "plain", body=api.file(b""), if_none_match="*")
    ensure_equal("the error", "precondition_failed", conflict.parsed.code)

    page = api.kv_list(prefix="a/", values=True)
    ensure_equal("the list", ["a/b//c/../d"], [item.key for item in page.items])
    folders = api.kv_list(delimiter="/", count=True).prefixes
    ensure_equal("the folders", ["/", "a/"], [folder.prefix for folder in folders])

    operations = [
        {"op": "put", "key": "t", "text": "1"}, {"op": "add", "key": "t", "by": 2},
        {"op": "get", "key": "t"}, {"op": "delete", "key": "t"}, {"op": "get", "key": "t"},
    ]
    txn = {"if": [{"key": "plain", "exists": True}], "then": operations}
    batch = {"operations": [*operations, {"op": "age", "name": "batch", "age": 1}]}
    for name, model, body in [
        ("txn_apply", api.models.TxnRequest, txn), ("batch_apply", api.models.BatchRequest, batch),
    ]:
        response = api.send(name, body=model.from_dict(body))
        ensure_equal(name, 200, response.status_code)
        ensure_equal(name, json.loads(response.content), response.parsed.to_dict())

    api.kv_delete("plain")
    ensure_equal("the last change", "delete", api.kv_history("plain").items[0].event)
    ensure_equal("the keys to delete", 1, api.kv_range_history(prefix="a/").keys)
    deleted = api.kv_delete_prefix(prefix="a/")
    ensure_equal("deleted keys", 1, deleted.deleted)
    last = api.kv_changes(prefix="a/", after=str(deleted.revision - 1)).items[0]
    ensure_equal("the last transaction", deleted.revision, last.revision)
    ensure_equal("the changed table", "a/", api.kv_change_summary(prefix="a/").items[0].table)
    ensure_equal("a hold", True, api.kv_hold_history(ttl="1h").hold_ms > 0)
    api.kv_release_history()
    api.kv_compact(body=api.models.CompactRequest(revision=deleted.revision))


def check_indexes(api):
    name = "users/:unique:email"
    api.kv_put("users/ann", body=api.file(b'{"email":"a@b"}'))
    api.index_create(name)
    wait_until("the index", lambda: api.index_list().items[0].state == "ready")
    page = api.index_query(name, body=api.models.IndexQuery(), prefix="sa@b\0")
    ensure_equal("the positions", ["sa@b\0users/ann"], [item.key for item in page.items])
    ensure_equal("the tables", ["users"], [table.name for table in api.table_list().items])
    [item] = api.table_rows("users/", index="email", equal=["a@b"]).items
    ensure_equal("the row", (["ann"], {"email": "a@b"}), (item.primary_key, item.row))
    draft = api.models.RowDraft.from_dict({"row": '{"email":"a@b"}', "set": {"email": "c@d"}})
    [verdict] = api.table_check("users/", body=api.models.CheckRequest(rows=[draft])).results
    ensure_equal("the changed row", '{"email":"c@d"}', verdict.row)
    api.index_drop(name)


def check_ages_and_compute(api):
    append = api.models.AppendRequest(name="a/b", age=36)
    api.age_append(body=append, idempotency_key="age-1")
    ensure_equal("the lists", [["a/b", [36]]], api.age_snapshot(prefix="a/").items)
    api.age_append(body=append, idempotency_key="age-1", idempotency_key_age=1)
    ensure_equal("the ages", [["a/b", 36]], api.age_list("a/b"))
    ensure_equal("the names", ["a/b"], [item.name for item in api.age_names(prefix="a").items])
    api.age_delete("a/b")
    ensure(isinstance(api.cpu(), int), "/cpu did not return a number")
    ensure_equal("the number of sums", 2, len(api.cpu(count=2)))
    ensure_equal("the exit status", 0, api.local_program())
    run = api.send("local_program_with_input", body=api.file(ALL_BYTES))
    ensure_equal("the exit status with input", "0", run.headers["hearth-exit-status"])


def check_sessions(api):
    session = api.session_open(ttl="1h").session
    api.session_keepalive(session)
    api.kv_put("attached", body=api.file(b"old"), session=session)
    api.kv_put("attached", body=api.file(b"new"), keep_expiry=True)
    token = api.lock_take("jobs/a", session=session).token
    ensure_equal("the fencing token", token, api.lock_get("jobs/a").holders[0].token)
    api.lock_list()
    api.election_stand("jobs/b", body=api.file("Århus".encode()), session=session)
    ensure_equal("the leader's value", "Århus", api.election_get("jobs/b").value)
    api.session_get(session)
    api.session_list()
    api.election_resign("jobs/b", session=session)
    api.lock_leave("jobs/a", session=session)
    ensure_equal("the value", b"new", api.kv_get("attached").payload.read())
    api.session_end(session)
    ensure_equal("the error", "key_not_found", api.send("kv_get", "attached").parsed.code)


def check_administration(api):
    api.token_create(body=api.models.NewToken.from_dict({"name": "ci", "role": "read"}))
    api.token_list()
    api.token_revoke("ci")
    ensure(api.backup().payload.read().startswith(b"hearth"), "the backup has no header")
    api.backup_confirm()
    ensure_equal("the logs", "n0", json.loads(api.logs(node="n0").splitlines()[0])["node"])
    api.cluster_clock()
    for name in "cluster_status", "diagnose", "livez", "readyz", "metrics", "docs", "console":
        getattr(api, name)()
    api.console_file("main.js")
    ensure_equal("the document", api.document, api.openapi().to_dict())


def check_head_and_options(api):
    session = api.session_open(ttl="1h").session
    api.kv_put("it", body=api.file(b""))
    api.election_stand("it", body=api.file(b""), session=session)
    api.kv_put("hearth/tables/it", body=api.file(b'{"key":["string"],"columns":[]}'))
    for name, operation in api.operations.items():
        if name.startswith("options") or name.endswith("_head"):
            parameters = [it["name"] for it in operation["parameters"] if it["in"] == "path"]
            values = [{"id": session, "file": "main.js"}.get(it, "it") for it in parameters]
            getattr(api, name)(*values)
    api.kv_delete("hearth/tables/it")


def check_membership(api):
    def change(name, *arguments, **options):
        """Repeats a change, which is rejected until the leader has heard from the members."""
        return wait_until(name, lambda: getattr(api, name)(*arguments, **options))

    def leads():
        api.send("cluster_transfer", body=api.models.NewLeader(to="n0"))
        return api.leader()

    wait_until("n0 to lead", leads)
    change("cluster_transfer", body=api.models.NewLeader(to="n1"), dry_run=True)
    change("cluster_verify")
    change("cluster_member_demote", "n2", accept="even-voters")
    change("cluster_member_promote", "n2")
    change("cluster_member_add", body=api.models.NewMember.from_dict(
        {"name": "n3", "role": "learner"}
    ))
    change("cluster_member_address", "n3", body=api.models.NewAddress(http="n3:80"))
    change("cluster_member_remove", "n3")
    # A new cluster has the newest feature level, so an upgrade cannot succeed.
    ensure_equal("the upgrade", "pointless_change", api.send("cluster_upgrade").parsed.code)


def main():
    with Sandbox("generated-client", None) as sandbox:
        cluster = Cluster(sandbox, "hearth", flags=FLAGS)
        api = Api(sandbox.directory, f"http://{cluster.http[0]}")
        # Makes n0 the leader, which HEAD /leader needs.
        check_membership(api)
        check_head_and_options(api)
        check_keys(api)
        check_indexes(api)
        check_ages_and_compute(api)
        check_sessions(api)
        check_administration(api)
        ensure_equal("operations that were not called", STREAMS, set(api.operations) - api.called)
        sandbox.passed(f"{len(api.called)} operations")


if __name__ == "__main__":
    main()
