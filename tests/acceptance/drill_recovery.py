"""The scenarios of the fire drill that make mistakes or lose data, and recover with the runbooks."""

import base64
import concurrent.futures
import contextlib
import datetime
import os
import re
import threading
import time
import uuid

from browser_scenarios.client import Client
from drill_runbook import PROJECT, follow, shell
from etcd_scenarios.sandbox import ensure, ensure_equal, wait_until

START = "docker compose up --detach --scale compute=1 n1 n2 n3 compute edge"


def now():
    return datetime.datetime.now(datetime.timezone.utc)


class Recovery:
    """A cluster without monitoring, and the data that it must have."""

    SETTINGS = {
        "HEARTH_BACKUP_INTERVAL": "2s", "HEARTH_BACKUP_KEEP": "1000", "HEARTH_SHUTDOWN_DELAY": "0s",
    }

    def __init__(self, sandbox):
        self.sandbox, self.keys, self.ages = sandbox, {}, {}
        self.edge = Client(os.environ["HEARTH_EDGE_ADDRESS"])
        shell(START)
        self.follow("Finish a recovery")

    def follow(self, *block, **options):
        # The commands write files, so they run outside the repository.
        return follow(*block, cwd=self.sandbox.directory, **options)

    def call(self, method, path, body=None):
        """Retries, because the load balancer may not have found the nodes yet."""
        headers = {} if method == "GET" else {"Idempotency-Key": str(uuid.uuid4())}
        return wait_until(path, lambda: [self.edge.call(method, path, body, headers)])[0]

    def put(self, key, value):
        self.call("PUT", f"/v1/kv/{key}", value)
        self.keys[key] = value

    def fill(self, prefix):
        for number in range(30):
            self.put(f"{prefix}{number}", f"original {number}")

    def append(self, name, *ages):
        for age in ages:
            self.call("PUT", "/age", {"name": name, "age": age})
            self.ages.setdefault(name, []).append([name, age])

    @contextlib.contextmanager
    def writer(self, prefix):
        """Writes new keys from before the block until after it."""
        stopped = threading.Event()

        def write():
            self.put(f"{prefix}{uuid.uuid4()}", "unrelated")

        def repeat():
            while not stopped.wait(0.02):
                write()

        write()
        with concurrent.futures.ThreadPoolExecutor() as pool:
            result = pool.submit(repeat)
            try:
                yield
            finally:
                stopped.set()
            result.result()

    def await_backup(self):
        """Returns the path of a scheduled backup that has all writes so far."""
        since = f"{now():%Y%m%dT%H%M%SZ}"

        def find():
            listed = shell("docker compose exec n1 ls /backups")
            names = re.findall(r"^hearth-.*\.backup$", listed, re.M)
            return [name for name in names if name.split("-")[2] > since]

        return f"/backups/{wait_until('a scheduled backup', find)[0]}"

    def verify(self):
        stored, after = {}, ""
        while after is not None:
            page = self.call("GET", f"/v1/kv?values=true{after}")
            stored |= {it["key"]: base64.b64decode(it["value"]).decode() for it in page["items"]}
            after = page.get("next") and f"&after={page['next']}"
        ensure_equal("the keys that differ", [], sorted(stored.items() ^ self.keys.items()))
        for name, ages in self.ages.items():
            ensure_equal(f"the ages of {name}", ages, self.call("GET", f"/age/{name}"))

    def passed(self, text):
        self.verify()
        self.sandbox.passed(f"{text}, and all {len(self.keys)} keys are correct")


def mistakes(drill):
    def fails_without_restarting(nodes, heading, message, **variables):
        states = ("docker inspect --format '{{.State.Status}} {{.State.StartedAt}}'"
                  f" $(docker compose ps --all --quiet {nodes} | sort)")
        before = shell(states)
        drill.follow(heading, fails_with=message, **variables)
        ensure_equal(f"{nodes} after {heading!r}", before, shell(states))
        drill.put(f"mistakes/{len(drill.keys)}", "x")

    restart = "Restart one node at a time"
    for survivor in "", "n22":
        fails_without_restarting("n1 n2 n3", "Recover the quorum", "survivor", survivor=survivor)
    # The unit is missing.
    fails_without_restarting("n2 n3", restart, f"{PROJECT}-n1", HEARTH_HISTORY_RETENTION="24")
    shell("docker compose up --detach --wait n1; docker compose stop n3")
    fails_without_restarting("n1 n2", restart, "n3")
    drill.follow("Start stopped nodes")
    drill.passed("mistakes stop at most one node")


def deleted_prefix(drill):
    drill.fill("orders/")
    with drill.writer("visits/"):
        drill.call("DELETE", "/v1/kv?prefix=orders/")
        drill.put("orders/1", "created again")
        with drill.writer("orders/"):
            found = drill.follow("Find the mistake", prefix="orders/", since="10m")
            row = re.search(r"^ *(\d+) .* delete +orders/0 ", found, re.M)
            ensure(row, f"the changes have no delete: {found}")
            ensure(re.search(rf"audit.*revision\W+{row[1]}\b", found), f"no audit line: {found}")
            undo = {"prefix": "orders/", "revision": row[1]}
            drill.follow("Undo a delete", fails_with="orders/1: written again", **undo)
            drill.follow("Undo a delete", 1, **undo)
    shell("docker compose exec n2 sh -c 'grep -q orders/0 /backups/*revert*'")
    drill.passed("a deleted prefix is back")


def bad_release(drill):
    drill.fill("prices/")
    with drill.writer("visits/"):
        for number in range(20, 40):
            drill.call("PUT", f"/v1/kv/prices/{number}", "bad")
        drill.put("prices/1", "a later update")
        with drill.writer("prices/"):
            found = drill.follow("Find the mistake", prefix="prices/", since="10m")
            bad = [int(it) for it in re.findall(r"^ *(\d+) .* prices/\d+ .*bad\s*$", found, re.M)]
            ensure_equal("the bad transactions", 20, len(bad))
            period = {"start": str(bad[0] - 1), "end": str(bad[-1])}
            drill.follow("Undo a bad release", prefix="prices/", **period)
    drill.passed("a bad release is found and undone")


def crashing_release(drill):
    image = os.environ["HEARTH_IMAGE"]
    crashing = f"{image}-crashing"
    dockerfile = f'FROM {image}\nENTRYPOINT ["sh", "-c", "echo panicked >&2; exit 101"]'
    shell(f"docker build --quiet --tag {crashing} - <<'END'\n{dockerfile}\nEND")
    drill.sandbox.callback(shell, f"docker rmi --force {crashing}")
    drill.put("settings/limit", "10")
    good = drill.call("GET", "/v1/kv?prefix=settings/")["revision"]
    drill.call("PUT", "/v1/kv/settings/limit", "ten")
    shell(f"docker compose kill n1 n2 n3; HEARTH_IMAGE={crashing} docker compose up -d n1 n2 n3")
    wait_until("a crash", lambda: "panicked" in shell("docker compose logs n1"))

    heading = "Run the store without the application"
    drill.follow(heading, image=image, application="hearthd")
    bad = good + 1
    drill.follow("Undo a bad release", prefix="settings/", start=str(good), end=str(bad))
    drill.follow(heading, 1, image=image)
    drill.passed("a row is corrected after every node crashed at start")


def backup_export(drill):
    drill.fill("users/")
    drill.append("Ada", 36, 7, 36)
    drill.append("Adam", 1, 2)
    backup = drill.await_backup()
    for path in "/v1/kv?prefix=users/", "/age/Ada", "/age/Adam":
        drill.call("DELETE", path)
    drill.put("users/1", "created again")
    drill.append("Ada", 50)
    with drill.writer("users/"):
        drill.follow("Recover keys from a backup", backup=backup, prefix="users/")
        drill.follow("Recover an age list", backup=backup, name="Adam")
        drill.follow("Recover an age list", 1, backup="typo", name="Ada", fails_with="typo")
        drill.follow("Recover an age list", 1, backup=backup, name="Ada")
    drill.passed("a prefix and two age lists are back from a backup")


def two_volumes(drill):
    drill.fill("two/")
    # After a linearizable read, n3 has every write.
    shell("docker compose exec n3 hearth kv get two/0")
    # n1 is the harder loss, because it would bootstrap a cluster.
    shell(f"""docker compose kill n1 n2; docker compose rm --force n1 n2
        docker volume rm {PROJECT}_n1-data {PROJECT}_n2-data; docker compose up --detach n1 n2""")
    # A wrong choice must not cost the last copy.
    drill.follow("Recover the quorum", survivor="n2", fails_with="/data")
    drill.follow("Recover the quorum", survivor="n3")
    drill.follow("Finish a recovery")
    shell("docker compose restart compute; docker compose exec compute true")
    drill.put("two/after", "x")
    drill.passed("the quorum is recovered after two lost volumes")


def three_volumes(drill):
    drill.fill("three/")
    drill.append("Grace", 85)
    backup = drill.await_backup()
    drill.put("three/0", "after the backup")
    drill.follow("Restore a backup", backup="typo", fails_with="typo")
    drill.follow("Restore a backup", backup=backup, answer="n", fails_with="[y/N]")
    drill.verify()
    backup = drill.await_backup()
    volumes = " ".join(f"{PROJECT}_n{number}-data" for number in (1, 2, 3))
    shell(f"""docker compose kill n1 n2 n3; docker compose rm --force n1 n2 n3
        docker volume rm {volumes}; docker compose up --detach n1 n2 n3""")
    wait_until("the wait", lambda: "has backups" in shell("docker compose logs n1"))
    # After a deliberate deletion, an empty cluster forms, and writes its own backups.
    shell(f"docker compose kill; cluster/down --volumes; {START}")
    drill.await_backup()
    ensure_equal("the keys after the loss", [], drill.call("GET", "/v1/kv")["items"])
    ensure(backup in drill.follow("Find a backup"), f"{backup} is not listed")
    drill.follow("Restore a backup", backup=backup)
    drill.follow("Finish a recovery")
    drill.follow("Resume the jobs")
    drill.put("three/after", "x")
    drill.passed("a backup is restored after three lost volumes")


SCENARIOS = {
    scenario.__name__: scenario
    for scenario in (
        mistakes, deleted_prefix, bad_release, crashing_release, backup_export, two_volumes,
        three_volumes,
    )
}
