"""Runs the procedures of docs/operations/kubernetes.md in random order, while a pod writes.

    KUBECONFIG=FILE HEARTH_IMAGE=hearth:local python3 tests/acceptance/kubernetes.py [SEED]

The cluster needs the image and a default StorageClass. The test uses a namespace of its own and one
machine, so that a plain volume can take the place of S3. After each procedure, every member must be a
voter and have every acknowledged write. No write may fail, unless the procedure stops the cluster.
"""

import json
import os
import pathlib
import random
import signal
import sys
import tempfile
import time

from etcd_scenarios import sandbox
from etcd_scenarios.sandbox import ensure_equal, run, wait_until

ROOT = pathlib.Path(__file__).resolve().parents[2]
GUIDE = (ROOT / "docs/operations/kubernetes.md").read_text()
IMAGE = os.environ.get("HEARTH_IMAGE", "hearth:local")
UPGRADE = "helm upgrade hearth cluster/kubernetes --reset-then-reuse-values"
sandbox.TIMEOUT_SECONDS = COMMAND_TIMEOUT_SECONDS = 600
WRITER = """
i=0
while :; do
  if hearth --timeout 15s kv put written/$i $i >/dev/null; then echo "ok $i"; else echo "failed $i"; fi
  i=$((i + 1))
  sleep 0.3
done
"""


def shell(script, status=0):
    return run("bash", "-ec", script, status=status, timeout=COMMAND_TIMEOUT_SECONDS)


def get(name):
    return json.loads(shell(f"kubectl get {name} -o json"))


def create(kind, name, spec):
    resource = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec}
    run("kubectl", "create", "-f", "-", stdin=json.dumps(resource))


def hearth(pod, arguments):
    return shell(f"kubectl exec hearth-{pod} -- hearth --no-discovery {arguments}")


def follow(heading, replacements=(), status=0):
    """Runs the first commands in a section of the guide. As in a terminal, a failure ends nothing."""
    script = GUIDE.split(f"\n## {heading}\n")[1].split("```sh\n")[1].split("```")[0]
    for old, new in [("s3://backups/prod", "/backups"), *replacements]:
        script = script.replace(old, new)
    shell(f"set +e\n{script}", status)


def member_ids():
    return {it["id"] for it in json.loads(hearth(0, "-o json cluster status"))["members"]}


def writes(outcome="ok"):
    lines = (line.split() for line in shell("kubectl logs writer").splitlines())
    return {int(words[1]) for words in lines if words[:1] == [outcome]}


def await_write(count=1):
    """Waits until `count` more writes are acknowledged, and returns all that are."""
    before = len(writes())
    wait_until("a write", lambda: len(writes()) >= before + count)
    return writes()


class Release:
    def __init__(self, rng):
        self.rng, self.replicas = rng, 3
        # Writes that a restore may undo, and those that failed while the cluster was stopped.
        self.forfeited, self.excused = set(), set()

    def install(self):
        create("PersistentVolumeClaim", "backups", {
            "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}},
        })
        machine = next(it for it in get("nodes")["items"] if not it["spec"].get("taints"))
        pathlib.Path("test.json").write_text(json.dumps({
            "image": IMAGE,
            "nodeSelector": machine["metadata"]["labels"],
            "resources": {"requests": {"memory": "64Mi"}, "limits": {"cpu": 2}},
            "compute": {"resources": {"limits": {"cpu": 2}}},
            "serviceAccount": {"create": True},
            "podSecurityContext": {"runAsUser": 1000650000, "runAsGroup": None, "fsGroup": 1000650000},
            "storage": {"size": "1Gi"},
            "backups": {"existingClaim": "backups"},
            "env": {"HEARTH_COMPUTE_CPU_POOL": 0},
        }))
        shell("kubectl create quota all --hard requests.cpu=99,limits.cpu=99,limits.memory=99Gi")
        follow("Install", [("--wait", "--wait --values test.json")])
        self.credentials = get("secret/hearth-credentials")["data"]
        pod = get("pod/hearth-test")["spec"]
        pod["containers"][0].update(command=["sh", "-c", WRITER], args=[])
        create("Pod", "writer", {**pod, "activeDeadlineSeconds": None})
        follow("Schedule backups", [("interval=1h", "interval=10s")])

    def verify(self):
        acknowledged = await_write() - self.forfeited
        expected = [(f"hearth-{i}", "voter") for i in range(self.replicas)]

        def has_expected_voters():
            members = json.loads(hearth(0, "-o json cluster status"))["members"]
            ensure_equal("the members", expected, sorted((it["name"], it["role"]) for it in members))
            return True

        wait_until("the voters", has_expected_voters)
        for pod in range(self.replicas):
            items = map(json.loads, hearth(pod, "-o json kv list written/ --all").splitlines())
            lost = acknowledged - {int(item["key"].split("/")[1]) for item in items}
            ensure_equal(f"the writes that hearth-{pod} has lost", set(), lost)
        ensure_equal("the writes that failed", set(), writes("failed") - self.excused)
        ensure_equal("the credentials", self.credentials, get("secret/hearth-credentials")["data"])
        return len(acknowledged)

    def test(self):
        shell("helm test hearth")

    def scale_up(self):
        follow("Scale up")
        self.replicas = 5

    def scale_down(self):
        # The members must leave by themselves, as they do under `kubectl apply`.
        follow("Scale down", [("--wait", "--wait --no-hooks")])
        shell("kubectl wait pod/hearth-3 pod/hearth-4 --for=delete --timeout=5m")
        self.replicas = 3

    def scale_to_one(self):
        """Stops a majority, just after a lookup that a DNS cache may keep."""
        shell("kubectl exec hearth-0 -- getent hosts hearth-leaving-{0..3}", status=2)
        shell(f"{UPGRADE} --wait --no-hooks --set replicas=1")
        shell("kubectl wait pod/hearth-{1..4} --for=delete --timeout=5m")
        ensure_equal("the members", 1, len(member_ids()))
        shell(f"{UPGRADE} --wait --set replicas={self.replicas}")

    def change_setting(self):
        follow("Upgrade or change a setting")

    def mistype_setting(self):
        revision = get("statefulset/hearth")["status"]["updateRevision"]
        for setting in "HEARTH_HISTORY_RETENTION=soon", "HEARTH_HISTORY_RETENTON=2h":
            shell(f"{UPGRADE} --set env.{setting}", status=1)
        ensure_equal("the template", revision, get("statefulset/hearth")["status"]["updateRevision"])

    def refuse_upgrade(self):
        before = member_ids()
        revision = json.loads(shell("helm history hearth -o json"))
        revision = next(it["revision"] for it in revision if it["status"] == "deployed")
        shell(f"{UPGRADE} --set replicas=1,storage.size=2Gi", status=1)
        shell(f"helm rollback hearth {revision} --wait")
        ensure_equal("the member IDs", before, member_ids())

    def mistype_procedures(self):
        before = get("statefulset/hearth")["metadata"]["uid"]
        follow("Restore from the newest backup", [("/backups", "/backups/absent")], status=1)
        follow("Recover from quorum loss", [("cluster/kubernetes", "./absent")], status=1)
        ensure_equal("the StatefulSet", before, get("statefulset/hearth")["metadata"]["uid"])

    def add_compute_nodes(self):
        follow("Add compute-only nodes")

    def replace_volume(self):
        pod = f"hearth-{self.rng.randrange(self.replicas)}"
        follow("Replace a lost or damaged volume", [("hearth-2", pod)])

    def restart_with_pods_down(self):
        """As many pods are down as the cluster tolerates, so it needs the one that restarts first."""
        down = " ".join(f"pod/hearth-{i}" for i in range(self.replicas // 2))
        shell(f"kubectl set image {down} hearthd=hearth.invalid/absent")
        shell(f"kubectl wait {down} --for=jsonpath='{{.status.containerStatuses[0].state.waiting}}'"
              " --timeout=5m")
        shell("kubectl rollout restart statefulset/hearth")
        last = f"hearth-{self.replicas - 1}"
        wait_until("the wait", lambda: "the quorum depends" in shell(f"kubectl logs {last}"))
        await_write(10)
        shell(f"kubectl delete {down}; kubectl rollout status statefulset/hearth")

    def renew_certificate(self):
        follow("Renew the certificate")
        renewed = get("secret/hearth-credentials")["data"]
        changed = {name for name, value in renewed.items() if value != self.credentials[name]}
        ensure_equal("the changed files", {"server.crt", "server.key"}, changed)
        self.credentials = renewed

    def recover_quorum(self):
        # The survivor has these, because a read on it waits for them.
        kept = await_write()
        hearth(0, "kv list written/")
        others = [f"hearth-{i}" for i in range(1, self.replicas)]
        shell(f"kubectl delete pvc {' '.join('data-' + it for it in others)} --wait=false")
        shell(f"kubectl delete pod {' '.join(others)}")
        shell("kubectl wait pod/hearth-0 --for=condition=Ready=false --timeout=5m")
        health = "kubectl exec writer -- hearth --endpoints https://hearth-any:8080 health || true"
        wait_until("the cause", lambda: "is unhealthy: " in shell(health))
        self.interrupt("Recover from quorum loss", kept)

    def restore(self):
        kept = await_write()
        # The next backup may have started already.
        backups = lambda: {it for it in shell("kubectl exec hearth-0 -- ls /backups").split()
                           if it.endswith(".backup")}
        before = backups()
        wait_until("two backups", lambda: len(backups() - before) >= 2)
        # Those from before a recovery belong to another cluster.
        shell("kubectl exec hearth-0 -- rm -f " + " ".join(f"/backups/{it}" for it in before))
        shell("kubectl delete pvc --selector app.kubernetes.io/name=hearth --wait=false")
        shell("kubectl delete pod --selector app.kubernetes.io/name=hearth --now")
        wait_until("the wait", lambda: "bootstrap is manual" in shell("kubectl logs hearth-0 || true"))
        self.interrupt("Restore from the newest backup", kept)

    def interrupt(self, heading, kept):
        """Follows a procedure that stops the cluster, and keeps at least the writes `kept`."""
        follow(heading)
        self.forfeited |= writes() - kept
        await_write()
        self.excused = writes("failed")


def main(seed):
    release = Release(random.Random(seed))
    procedures = [
        release.scale_up, release.scale_down, release.scale_up, release.scale_to_one,
        release.change_setting, release.mistype_setting, release.add_compute_nodes,
        release.replace_volume, release.restart_with_pods_down, release.renew_certificate,
        release.recover_quorum, release.restore, release.refuse_upgrade, release.mistype_procedures,
    ]
    release.rng.shuffle(procedures)
    started = time.monotonic()
    for procedure in [release.install, *procedures, release.test]:
        print(f"seed {seed}: {procedure.__name__} at {time.monotonic() - started:.0f} s", flush=True)
        procedure()
        count = release.verify()
    print(f"PASS  seed {seed}: every member has all {count} acknowledged writes")


signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
test_seed = int(sys.argv[1]) if sys.argv[1:] else random.randrange(1 << 32)
namespace = f"hearth-test-{test_seed}-{os.getpid()}"
with tempfile.TemporaryDirectory() as directory:
    kubeconfig = pathlib.Path(directory, "kubeconfig")
    kubeconfig.touch(0o600)
    kubeconfig.write_text(shell("kubectl config view --minify --flatten"))
    os.chdir(directory)
    os.symlink(ROOT / "cluster", "cluster")
    os.environ.update(KUBECONFIG=str(kubeconfig), AWS_ACCESS_KEY_ID="id", AWS_SECRET_ACCESS_KEY="key")
    shell(f"""kubectl create namespace {namespace}
        kubectl label namespace {namespace} pod-security.kubernetes.io/enforce=restricted
        kubectl config set-context --current --namespace {namespace}""")
    try:
        main(test_seed)
    except Exception:
        print(shell("""kubectl get pods,pvc; for pod in $(kubectl get pods -o name); do
            kubectl logs --prefix --tail 15 $pod 2>&1 || true; done"""), file=sys.stderr)
        raise
    finally:
        shell(f"kubectl delete namespace {namespace} --wait=false")
