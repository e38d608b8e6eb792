"""The fire drill: causes each event of docs/operations/compose.md in the Compose cluster.

The expected alerts and messages come from the table under "Incidents", and the recovery commands from the
sections after it. That is the scenario `events`. The others lose data and recover it; see drill_recovery.py.
"""

import argparse
import base64
import json
import os
import pathlib
import re
import runpy
import signal
import subprocess
import sys
import time
import urllib.parse
from unittest import mock

from browser_scenarios.chromium import Browser
from browser_scenarios.client import Client
from drill_recovery import SCENARIOS, Recovery
from drill_runbook import PROJECT, ROOT, follow, section, shell
from etcd_scenarios import sandbox as sandbox_module
from etcd_scenarios.sandbox import Sandbox, beside_hearthd, ensure, ensure_equal, wait_until

MONITORING = runpy.run_path(ROOT / "monitoring/check")
# These may fire at any time after the first events, as the page says.
SUMMARY_ALERTS = {"HearthElections", "HearthAbortedResponses"}
FIRING = 'ALERTS{alertstate="firing"}'
# Some alerts take over a minute to fire.
sandbox_module.TIMEOUT_SECONDS = 300
# The bridge has a fixed name for the firewall, and a subnet that can change.
NETWORK = """
networks:
  default:
    driver_opts: {com.docker.network.bridge.name: $COMPOSE_PROJECT_NAME}
    ipam: {config: [subnet: $DRILL_SUBNET]}
"""
SMALL_DISK = """
volumes:
  n2-data:
    driver_opts: {type: tmpfs, device: tmpfs, o: 'size=600m,uid=10001,gid=10001,mode=0700'}
"""
DISK_HOLDER = f"{PROJECT}-disk"


class Drill:
    def __init__(self, sandbox):
        self.sandbox, self.written = sandbox, []
        lines = section("Incidents").splitlines()
        rows = [line.split("|")[1:-1] for line in lines if line.startswith("| ")]
        self.table = {
            event.strip(): [re.findall("`(.*?)`", cell) for cell in cells]
            for event, *cells in rows[1:]
        }
        self.edge = Client(os.environ["HEARTH_EDGE_ADDRESS"])
        self.alertmanager = Client(os.environ["HEARTH_ALERTMANAGER_ADDRESS"])
        self.prometheus = Client(os.environ["HEARTH_PROMETHEUS_ADDRESS"])
        # One page stays open throughout, as an operator's would.
        self.page = Browser(sandbox).open(self.edge.url)
        self.await_recovery()

    def hearth(self, *arguments):
        command = [beside_hearthd("hearth"), "--endpoints", self.edge.address, *arguments]
        result = subprocess.run(command, capture_output=True, text=True, timeout=60)
        return " ".join((result.stdout + result.stderr).split())

    def query(self, expression):
        path = f"/api/v1/query?query={urllib.parse.quote(expression)}"
        return self.prometheus.call("GET", path)["data"]["result"]

    def alerts(self, expression=FIRING):
        return {series["metric"]["alertname"] for series in self.query(expression)} - SUMMARY_ALERTS

    def await_alerts(self, expected, optional=()):
        def are_firing():
            ensure_equal("the firing alerts", expected, self.alerts().difference(optional))
            return True

        wait_until(f"the alerts {expected}", are_firing)

    def write(self):
        key = f"drill/{len(self.written)}"
        headers = {"Idempotency-Key": key}
        wait_until("a write", lambda: self.edge.call("PUT", f"/v1/kv/{key}", "x", headers))
        self.written.append(key)

    def await_recovery(self):
        """Waits until Prometheus has evaluated its rules on new samples of a healthy cluster."""
        self.write()
        self.page.shows("The cluster is healthy.", ".verdict")
        now = time.time()
        wait_until("new samples", lambda: self.query(
            f"count(timestamp(hearth_raft_has_leader) > {now}) >= 3"
            f" and on () min(timestamp(job:hearth_raft_voters:failure_tolerance)) > {now + 5}"
            " and on () job:hearth_raft_voters:failure_tolerance == 1"
        ))
        self.await_alerts(set())
        ensure_equal("the leaders in Prometheus", 1, len(self.query("hearth_raft_is_leader==1")))
        self.since, self.resolving = time.time(), set()

    def expect(self, event):
        """Compares the cluster with the event's row of the table."""
        alerts, late_alerts, [status], [verdict] = self.table.pop(event)
        alerts, since, allowed = set(alerts), self.since, {*alerts, *late_alerts, *self.resolving}
        if alerts:
            self.await_alerts(alerts, late_alerts)
            wait_until("Alertmanager", lambda: alerts <= {
                alert["labels"]["alertname"]
                for alert in self.alertmanager.call("GET", "/api/v2/alerts")
            })
            self.resolving = allowed
        else:
            self.await_recovery()
        window = f"{int(time.time() - since)}s"
        fired = self.alerts(f"present_over_time({FIRING}[{window}])")
        ensure(fired <= allowed, f"{event}: {fired - allowed} fired")
        failures = self.query("max_over_time(prometheus_rule_evaluation_failures_total[1h]) > 0")
        ensure_equal("the rule groups that failed", [], failures)
        for _, query in MONITORING["panel_queries"]("hearth", "n2"):
            self.query(query)

        def says_status():
            output = self.hearth("--timeout=3s", "status")
            ensure(status in output, f"hearth status: {output}")
            return True

        wait_until(repr(status), says_status)
        self.page.shows(verdict, ".verdict")
        if directory := self.sandbox.options.screenshots:
            image = base64.b64decode(self.page.call("Page.captureScreenshot")["data"])
            pathlib.Path(directory, f"{event}.png").write_bytes(image)
        self.sandbox.passed(f"{event}: {', '.join(sorted(fired)) or 'no alert'}")

    def expect_no_values(self, *nodes):
        """Checks that the dashboards show nothing of these dead nodes, and nothing at all of three."""
        def are_gone():
            shown = {
                location
                for node in nodes
                for location, labels in MONITORING["shown_series"](
                    self.prometheus.url.rstrip("/"), "hearth", node
                )
                if len(nodes) == 3 or location.startswith("node.json") or node in labels.values()
            }
            ensure_equal("the panels with a value", set(), shown)
            return True

        wait_until(f"the dashboards to drop {nodes}", are_gone)
        self.sandbox.passed(f"no panel has a value from {', '.join(nodes)}")

    def transfer(self, node):
        self.edge.call("POST", "/v1/cluster/leader", {"to": node})

    def leader(self):
        return wait_until("a leader", lambda: self.edge.call("GET", "/v1/cluster")["leader"])


def run_events(sandbox):
    image, holder = os.environ["HEARTH_IMAGE"], DISK_HOLDER
    sandbox.write("override.yaml", NETWORK + SMALL_DISK)
    shell("docker compose up --detach --wait --scale compute=1")
    # A tmpfs volume keeps its contents only while a container uses it.
    shell(f"docker run --detach --name {holder} --network none --no-healthcheck"
          f" --volume {PROJECT}_n2-data:/data --entrypoint sleep {image} infinity")
    drill = Drill(sandbox)
    # In the load balancer's network namespace, its port is the first default endpoint, as on a host.
    shell(f"docker run --rm --network container:$(docker compose ps --quiet edge)"
          f" --entrypoint env {image} -u HEARTH_ENDPOINTS hearth health")

    shell("docker compose down")
    os.environ["DRILL_SUBNET"] = "10.213.2.0/24"
    shell("docker compose up --detach --wait --scale compute=1")
    drill.expect("Restart with new addresses")

    follow("Restart one node at a time")
    drill.expect("Rolling restart")

    wait_until("n1 to lead", lambda: drill.leader() == "n1" or drill.transfer("n1"))
    shell("docker compose kill n1")
    drill.write()
    drill.expect("The leader, n1, is killed")
    drill.expect_no_values("n1")

    # A surviving leader is the harder case, because it still claims its role.
    shell(f"docker compose kill {'n3' if drill.leader() == 'n2' else 'n2'}")
    drill.expect("A follower is killed too")
    follow("Start stopped nodes")
    drill.await_recovery()

    # The last samples that Prometheus has are those of a healthy cluster.
    for command in "stop prometheus", "stop", "start edge prometheus alertmanager":
        shell(f"docker compose {command}")
    drill.expect("All nodes are stopped")
    drill.expect_no_values("n1", "n2", "n3")
    follow("Start stopped nodes")
    drill.await_recovery()

    fill = "fallocate --length $(df --output=avail -B1 /data | tail -1) /data/fill"
    shell(f"docker exec {holder} sh -c '{fill}'")
    drill.expect("The disk of n2 is full")
    drill.write()
    shell(f"docker exec {holder} rm /data/fill")
    drill.await_recovery()

    shell(f"docker compose rm --stop --force n3; docker volume rm {PROJECT}_n3-data")
    drill.expect("n3 is gone, with its volume")
    follow("Recover a lost volume")
    drill.await_recovery()

    for heading in "Add a member", "Remove a member", "Add a member":
        follow(heading)
    drill.expect("n4 is added, removed and added again")

    ensure_equal("the events that were not tried", {}, drill.table)
    for node in "n1", "n2", "n3", "n4":
        listed = shell(f"docker compose exec {node} hearth -o json kv list drill/")
        keys = re.findall(r'"key": ?"(.*?)"', listed)
        ensure_equal(f"the keys on {node}", sorted(drill.written), keys)
    for line in shell("docker compose logs --no-log-prefix edge").splitlines():
        if line.startswith("{"):
            json.loads(line)
    ensure("/backups/hearth-" in follow("Find a backup"), "no backup by default")
    drill.page.close()
    sandbox.passed(f"every node has all {len(drill.written)} acknowledged writes")


def run_drill(sandbox, scenarios):
    override = sandbox.write("override.yaml", NETWORK)
    os.environ.update(
        COMPOSE_FILE=f"compose.yaml:{override}", COMPOSE_PROFILES="alerts",
        DRILL_SUBNET="10.213.1.0/24",
    )
    clean_up = (f"docker rm --force {DISK_HOLDER}; docker compose kill || true;"
                " cluster/down --volumes --backups")
    shell(clean_up)
    sandbox.callback(shell, clean_up)
    sandbox.callback(lambda: sys.exc_info()[0] and print(shell("docker compose logs --tail 10")))
    if losses := [SCENARIOS[name] for name in scenarios if name != "events"]:
        with mock.patch.dict(os.environ, Recovery.SETTINGS):
            recovery = Recovery(sandbox)
            for scenario in losses:
                scenario(recovery)
        shell(clean_up)
    if "events" in scenarios:
        run_events(sandbox)


names = [*SCENARIOS, "events"]
parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("scenarios", nargs="*", help=f"default: {' '.join(names)}")
parser.add_argument("--screenshots", metavar="DIR", help="save the console's page for each event")
options = parser.parse_args()
if unknown := set(options.scenarios).difference(names):
    parser.error(f"unknown scenarios: {' '.join(unknown)}. Choose from: {' '.join(names)}")
signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
with Sandbox("drill", options) as drill_sandbox:
    run_drill(drill_sandbox, options.scenarios or names)
