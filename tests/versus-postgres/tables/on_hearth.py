"""The operations on Hearth. Each prepares the table, has one measured part, and checks the result."""

import base64
import json
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, closing
from dataclasses import replace
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import quote, urlencode

from services import INSTANCES, USERS, Service, call, wait_for_route
from testbed import HERE, Node, Testbed

from tables.dataset import GROUP_BY, INDEXES, Dataset, ensure_equal
from tables.meters import Figures, Meter, settle

PROGRAM = "tables-on-hearth"
POLL_SECONDS = 0.02
# The time for which requests are measured without other work.
CONTROL_SECONDS = 2.5
TIMEOUT_SECONDS = 3600


def poll(event: str, has_happened: Callable[[], bool]) -> None:
    """Like `wait_until`, but often enough to time the event."""
    deadline, cause = time.monotonic() + TIMEOUT_SECONDS, None
    while time.monotonic() < deadline:
        try:
            if has_happened():
                return
        except OSError as error:
            cause = error
        time.sleep(POLL_SECONDS)
    raise RuntimeError(f"waited {TIMEOUT_SECONDS} s for {event}") from cause


def is_leader(api: str) -> bool:
    with closing(HTTPConnection(api)) as connection:
        connection.request("GET", "/leader")
        return connection.getresponse().status == 200


def python_client(api: str) -> AbstractContextManager:
    """Imports the client only on demand, because it needs httpx."""
    sys.path.append(str(HERE.parents[1] / "client-cli/python/src"))
    import hearth

    return hearth.Client(endpoints=f"http://{api}")


class HearthTable:
    """A new cluster with the table `items`. Clients use the leader, which is the first node."""

    def __init__(self, bed: Testbed, programs: Path, data: Dataset, meter: Meter) -> None:
        self.bed, self.programs, self.data, self.meter = bed, programs, data, meter
        self.figures: Figures = {}
        # The tag of every row, or None if there are no rows.
        self.tag: str | None = None
        # The revision and the tag from before the paged delete.
        self.before_delete: tuple[int, str] | None = None
        self.directory = bed.directory / "client"
        self.directory.mkdir()
        self.output = self.directory / "output"
        bed.environment["VERSUS_SHAPE"] = data.shape
        addresses = bed.addresses(INSTANCES)
        pids, api = bed.start_nodes(programs / PROGRAM, [[f"--app-listen={it}"] for it in addresses])
        wait_for_route(addresses, "/empty")
        nodes = sorted(zip(addresses, pids, api), key=lambda node: not is_leader(node[2]))
        self.service = Service(bed, "Hearth", *map(list, zip(*nodes)), posts=USERS)
        self.app, self.api = self.service.addresses[0], self.service.api[0]
        call(self.app, "/seed/users", "POST")

    def close(self) -> None:
        for pid in self.service.pids:
            self.bed.kill(pid)
        for directory in self.directory, *self.bed.directory.glob("data-*/"):
            shutil.rmtree(directory)

    def measured(self) -> AbstractContextManager[None]:
        settle(self.service)
        return self.meter(self.service, self.figures)

    def cli(self, *arguments: object) -> None:
        command = [self.programs / "hearth", f"--endpoints=http://{self.api}", *map(str, arguments)]
        with self.output.open("wb") as output:
            subprocess.run(command, stdin=subprocess.DEVNULL, stdout=output, stderr=self.bed.errors,
                           cwd=self.directory, env=self.bed.environment, check=True)

    def count(self) -> int:
        return call(self.api, "/v1/kv?prefix=items/&count=true&limit=1")["count"]

    def check_rows(self, tag: str) -> None:
        self.tag = tag
        self.data.check_totals(call(self.app, f"/stream/{tag}"))

    def check_empty(self) -> None:
        self.tag = None
        ensure_equal("the rows", self.count(), 0)

    def indexes(self) -> dict[str, dict]:
        return {index["name"]: index for index in call(self.api, "/v1/indexes")["items"]}

    def create_indexes(self, names: list[str]) -> None:
        for name in names:
            call(self.api, f"/v1/indexes/{quote(name, safe='')}", "PUT")
        poll("the indexes", lambda: all(it["state"] != "building" for it in self.indexes().values()))

    def drop_indexes(self, names: list[str]) -> None:
        for name in self.indexes().keys() & names:
            call(self.api, f"/v1/indexes/{quote(name, safe='')}", "DELETE")
        poll("the removal of indexes", lambda: not self.indexes().keys() & names)

    def prepare_empty(self) -> None:
        if self.tag:
            self.cli("table", "drop", "items", "--yes")
            self.check_empty()
        self.create_indexes(["items/:unique:slug", "items/:by:topic"])

    def prepare_rows(self) -> None:
        if not self.tag:
            self.prepare_empty()
            self.import_file(self.data.json)
            self.tag = "new"

    def import_file(self, file: Path) -> None:
        self.cli("table", "import", "items", file, "--primary-key=id", "--types", self.data.types)

    def measure_import(self, file: Path) -> None:
        self.prepare_empty()
        with self.measured():
            self.import_file(file)
        self.check_rows("new")

    def measure_cli(self, *arguments: object) -> bytes:
        self.prepare_rows()
        with self.measured():
            self.cli(*arguments)
        return self.output.read_bytes()

    def measure_build(self, count: int) -> list[str]:
        names = [f"items/:by:{fields}" for fields in INDEXES[:count]]
        self.prepare_rows()
        self.drop_indexes(names)
        with self.measured():
            self.create_indexes(names)
        for name in names:
            index = self.indexes()[name]
            ensure_equal(name, (index["state"], index["entries"]), ("ready", self.data.rows))
        return names

    def delete_rows(self) -> None:
        self.cli("kv", "delete", "--prefix=items/", "--paged", "--yes")

    def prepare_delete(self) -> None:
        self.prepare_rows()
        self.before_delete = call(self.api, "/v1/kv?prefix=items/&limit=1")["revision"], self.tag

    def prepare_deleted(self) -> tuple[int, str]:
        if not self.before_delete:
            self.prepare_delete()
            self.delete_rows()
            self.check_empty()
        return self.before_delete

    def new_node(self, name: str, *flags: str) -> tuple[Node, str]:
        """Returns a stopped node, and the address of its application."""
        app, api, peer = self.bed.addresses(3)
        node = Node(self.bed, name, f"--app-listen={app}", "--no-auth", *flags,
                    data_dir=f"data-{name}", addresses=(api, None, peer), has_pools=True)
        return node, app

    def check_node(self, app: str) -> None:
        wait_for_route([app], "/empty")
        self.data.check_totals(call(app, f"/stream/{self.tag}"))

    def stop_follower(self) -> Callable[[], None]:
        """Returns the function that starts it again."""
        start = self.bed.stop(self.service.pids[-1])

        def restart() -> None:
            self.service.pids[-1] = start()

        return restart

    def wait_for_follower(self) -> None:
        poll("the follower", lambda: call(self.service.addresses[-1], "/empty") == "")

    # The operations, as in `OPERATIONS`.

    def nothing(self) -> None:
        with self.measured():
            time.sleep(CONTROL_SECONDS)

    def import_json(self) -> None:
        self.measure_import(self.data.json)

    def import_csv(self) -> None:
        self.measure_import(self.data.csv)

    def export(self) -> None:
        self.data.check_output(self.measure_cli("table", "export", "items"))

    def kv_export(self) -> None:
        self.data.check_output(self.measure_cli("kv", "export", "items/"))

    def sql(self) -> None:
        self.data.check_groups(self.measure_cli("sql", "--csv", GROUP_BY))

    def find(self) -> None:
        self.data.check_output(self.measure_cli("table", "find", "items", "topic=7", "-ojson"), 7)

    def changes(self) -> None:
        summary = self.measure_cli("kv", "changes", "items/", "--summary", "-ojson")
        ensure_equal("the table is in the summary", b"items" in summary, True)

    def verify(self) -> None:
        # Its exit code is the result.
        self.measure_cli("cluster", "verify")

    def backup(self) -> None:
        self.measure_cli("backup", "save", "--force", "backup")
        self.cli("backup", "export", "backup", "--prefix=items/")
        self.data.check_output(self.output.read_bytes())

    def restore(self) -> None:
        self.prepare_rows()
        self.cli("backup", "save", "--force", "backup")
        node, app = self.new_node("restored")
        self.measure_cli("backup", "restore", "backup", "--data-dir", node.data_dir, "--name", node.name,
                         "--program", self.programs / PROGRAM)
        node.start(hearthd=self.programs / PROGRAM)
        self.check_node(app)
        self.bed.kill(node.process.pid)

    def stream(self) -> None:
        self.prepare_rows()
        with self.measured():
            totals = call(self.app, f"/stream/{self.tag}")
        self.data.check_totals(totals)

    def http_list(self) -> None:
        self.prepare_rows()
        pages, query = [], {"limit": 1000}
        with closing(HTTPConnection(self.api)) as connection, self.measured():
            while query.get("after", "") is not None:
                connection.request("GET", f"/v1/tables/items/?{urlencode(query)}")
                pages.append(connection.getresponse().read())
                # Parsing the rows would mostly measure Python.
                query["after"] = json.loads(b"{" + pages[-1][pages[-1].rindex(b'"next"') :])["next"]
        self.data.check_output(b"".join(pages))

    def python_list(self) -> None:
        self.prepare_rows()
        with python_client(self.api) as client, self.measured():
            listing = client.list("items/")
        self.data.check_output(b"".join(entry.value for entry in listing.entries))

    def python_put(self) -> None:
        with python_client(self.api) as client:
            with self.measured():
                for number in range(self.data.puts):
                    client.put(f"puts/{number}", "x" * 100)
            ensure_equal("the puts", len(client.list("puts/")), self.data.puts)

    def jobs(self) -> None:
        with self.measured():
            call(self.app, f"/jobs/{self.data.jobs}", "POST")
            poll("the jobs", lambda: call(self.app, "/results") == self.data.jobs)

    def index(self) -> None:
        self.measure_build(1)

    def index_drop(self) -> None:
        self.prepare_rows()
        names = [f"items/:by:{INDEXES[0]}"]
        self.create_indexes(names)
        with self.measured():
            self.drop_indexes(names)

    def eight_indexes(self) -> None:
        self.drop_indexes(self.measure_build(len(INDEXES)))

    def for_each(self) -> None:
        self.prepare_rows()
        with self.measured():
            call(self.app, "/for-each/seen", "POST")
        self.check_rows("seen")

    def paged_delete(self) -> None:
        self.prepare_delete()
        with self.measured():
            self.delete_rows()
        self.check_empty()

    def past_export(self) -> None:
        revision, _ = self.prepare_deleted()
        with self.measured():
            self.cli("kv", "export", "items/", "--revision", revision)
        self.data.check_output(self.output.read_bytes())

    def revert(self) -> None:
        revision, tag = self.prepare_deleted()
        with self.measured():
            self.cli("kv", "revert", "items/", "--to", revision, "--yes")
        self.check_rows(tag)

    def delete(self) -> None:
        self.prepare_rows()
        with self.measured():
            call(self.app, "/delete", "POST")
        self.check_empty()

    def insert(self) -> None:
        self.prepare_empty()
        with self.measured():
            call(self.app, "/insert", "POST", str(self.data.json))
        self.check_rows("new")

    def http_insert(self) -> None:
        def put(line: str) -> dict[str, str]:
            key, _, rest = line.removeprefix('{"id":').partition(",")
            value = base64.b64encode(f"{{{rest}".encode()).decode()
            return {"op": "put", "key": "items/" + key.strip('"').zfill(20), "value": value}

        self.prepare_empty()
        bodies = [json.dumps({"then": list(map(put, it))}) for it in self.data.transactions()]
        with closing(HTTPConnection(self.api)) as connection, self.measured():
            for body in bodies:
                connection.request("POST", "/v1/txn", body, {"content-type": "application/json"})
                response = connection.getresponse()
                ensure_equal(f"the status of {response.read()[:300]}", response.status, 200)
        self.check_rows("new")

    def restart(self) -> None:
        self.prepare_rows()
        start = self.stop_follower()
        with self.measured():
            start()
            poll("the follower", lambda: call(self.service.api[-1], "/readyz") is not None)
        self.check_node(self.service.addresses[-1])

    def backfill(self) -> None:
        """Deploys a release with a backfill to a follower, and measures its first pass."""

        def state() -> str:
            scans = call(self.service.api[-1], "/v1/cluster").get("table_scans", [])
            return next((scan["state"] for scan in scans if "backfill" in scan), "waiting")

        self.prepare_rows()
        settle(self.service)
        start = self.stop_follower()
        self.bed.environment["VERSUS_BACKFILL"] = "1"
        start()
        del self.bed.environment["VERSUS_BACKFILL"]
        poll("the backfill", lambda: state() != "waiting")
        # The follower serves the application only afterwards.
        with self.meter(replace(self.service, addresses=self.service.addresses[:-1]), self.figures):
            self.wait_for_follower()
        self.check_rows("filled")
        self.stop_follower()()
        self.wait_for_follower()

    def drop(self) -> None:
        self.measure_cli("table", "drop", "items", "--yes")
        self.check_empty()

    def add_member(self) -> None:
        self.prepare_rows()
        [member, *_] = call(self.api, "/v1/cluster")["members"]
        node, app = self.new_node("added", f"--join={member['peer']}")
        with self.measured():
            node.start(hearthd=self.programs / PROGRAM)
            self.service.pids.append(node.process.pid)
            poll("the new member", lambda: call(node.http, "/readyz") is not None)
        self.check_node(app)
