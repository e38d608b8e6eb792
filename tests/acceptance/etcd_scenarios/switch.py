"""Runs the commands of docs/service/etcd.md on three simulated kubeadm hosts.

A host is a directory and a loopback address, which replace the paths and addresses in the guide.
The hosts share a working directory, so files need no copying. Only host1 runs an API server.
"""

import contextlib
import json
import os
import pathlib
import re
import types

from .api_server import ApiServer, Expired, version
from .kubernetes import all_objects, paged_list, populate
from .sandbox import beside_hearthd, ensure, ensure_equal, kill, run, wait_until

GUIDE = pathlib.Path(__file__).resolve().parents[3] / "docs/service/etcd.md"
HOSTS = 1, 2, 3
ETCD_PORT, HEARTH_PORT = 2379, 2479
PKI = "/etc/kubernetes/pki"
SYSTEMCTL = """systemctl() {
  case $1 in enable) touch /etc/$3.enabled;; disable) rm -f /etc/$3.enabled;; *) false;; esac
}"""
PROVISION = """
# on every host
mkdir -p $PKI/etcd /etc/kubernetes/manifests
[ $NODE = host1 ] || cp host1/etc/kubernetes/pki/etcd/ca.* $PKI/etcd
cat >kubeadm.yaml <<END
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
nodeRegistration: {name: $NODE, criSocket: "unix:///unused"}
localAPIEndpoint: {advertiseAddress: 192.0.2.1}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: $(kubeadm version -o short)
certificatesDir: $PKI
etcd: {local: {serverCertSANs: [$IP], peerCertSANs: [$IP]}}
END
for certificate in etcd-{ca,server,peer,healthcheck-client} apiserver-etcd-client; do
  kubeadm init phase certs $certificate --config kubeadm.yaml
done
touch /etc/kubernetes/manifests/etcd.yaml
# on host1
export ETCDCTL_ENDPOINTS=https://$IP:2379
until etcdctl endpoint health; do sleep 0.2; done
etcdctl user add root:root-password
etcdctl user add shop:shop-password
etcdctl user add kube-apiserver-etcd-client --no-password
etcdctl role add shop
etcdctl role grant-permission shop --prefix readwrite shop/
etcdctl role grant-permission shop read motd
etcdctl user grant-role shop shop
etcdctl user grant-role root root
etcdctl user grant-role kube-apiserver-etcd-client root
etcdctl auth enable
# on every host
echo --etcd-servers=https://127.0.0.1:2379 >/etc/kubernetes/manifests/kube-apiserver.yaml
"""
# Each command runs while its file exists.
DAEMONS = {
    "/etc/hearthd.enabled": """hearthd --config /etc/hearth/hearthd.toml \
        --compute-cpu-pool 0 --compute-local-program-pool 0""",
    "/etc/kubernetes/manifests/etcd.yaml": """etcd --name $NODE --data-dir /var/lib/etcd \
        --{listen,advertise}-client-urls=https://$IP:2379 --listen-metrics-urls http://$IP:2381 \
        --{listen,initial-advertise}-peer-urls=https://$IP:2380 --initial-cluster \
        host1=https://10.0.0.1:2380,host2=https://10.0.0.2:2380,host3=https://10.0.0.3:2380 \
        --{,peer-}client-cert-auth --{,peer-}trusted-ca-file=$PKI/etcd/ca.crt \
        --cert-file $PKI/etcd/server.crt --key-file $PKI/etcd/server.key \
        --peer-cert-file $PKI/etcd/peer.crt --peer-key-file $PKI/etcd/peer.key --bcrypt-cost 4""",
}
# The last two flags turn off features that rewrite their objects every ten seconds.
API_SERVER_FLAGS = f"""--etcd-cafile={PKI}/etcd/ca.crt
    --etcd-certfile={PKI}/apiserver-etcd-client.crt --etcd-keyfile={PKI}/apiserver-etcd-client.key
    --endpoint-reconciler-type=none --feature-gates=APIServerIdentity=false"""


def round_trip(sandbox):
    # Adjacent blocks are the parts of one step.
    text = GUIDE.read_text().replace("```\n\n```sh\n", "")
    blocks = re.findall(r"^```sh\n(.*?)^```", text, re.M | re.S)
    (variables, configure, check, stop_writers, copy, repoint, jobs, renew, go_back,
     repoint_back) = blocks
    hosts = Hosts(sandbox, variables)
    hosts.follow(PROVISION)
    workload = Workload(hosts)
    check_users(hosts, ETCD_PORT)
    hosts.follow(jobs.replace(":2479", ":2379").replace(":2481", ":2381"))
    sandbox.passed("etcd serves the API server, three users and the jobs")

    hosts.follow(configure + check)
    with workload.preserved(), data_preserved(hosts, stop_writers, ETCD_PORT, HEARTH_PORT):
        hosts.follow(copy + repoint)
    certificate = pathlib.Path(hosts.localize(1, f"{PKI}/apiserver-etcd-client.crt"))
    expiring = certificate.read_text()
    hosts.follow(renew + jobs)
    ensure(certificate.read_text() != expiring, "the API server's certificate was not renewed")
    sandbox.passed("the switch keeps every key, object, lease, user and job")

    with workload.preserved(), data_preserved(hosts, stop_writers, HEARTH_PORT, ETCD_PORT):
        hosts.follow(go_back + repoint_back)
    sandbox.passed("etcd serves Hearth's snapshot, with the writes since the switch")

    with workload.preserved(), data_preserved(hosts, stop_writers, ETCD_PORT, HEARTH_PORT):
        hosts.follow(copy)
        hosts.etcdctl(ETCD_PORT, "put late write")
        comparison = hosts.shell(1, copy[copy.index("keys()"):])
        run(*comparison, status=1)
        hosts.etcdctl(ETCD_PORT, "del late")
        hosts.follow(repoint)
    sandbox.passed("Hearth serves etcd's snapshot instead of its stale data; a late write is found")


class Hosts:
    """The hosts' shells, systemd and kubelets. `server` is the running API server, if any."""

    def __init__(self, sandbox, variables):
        self.sandbox, self.variables, self.daemons, self.server = sandbox, variables, {}, None
        os.environ["PATH"] = f"{beside_hearthd('hearth').parent}:{os.environ['PATH']}"
        os.environ["no_proxy"] = os.environ["NO_PROXY"] = "*"

    def localize(self, host, text):
        def address(match):
            # The second byte of a sandbox's address is at most 64, so these are unique too.
            _, second, rest = self.sandbox.host.split(".", 2)
            return f"127.{int(second) + 64 * (int(match[1] or host) - 1)}.{rest}"

        text = re.sub(r"10\.0\.0\.(\d)|127\.0\.0\.1|0\.0\.0\.0", address, text)
        # Another program may listen on the usual ports on all addresses.
        text = re.sub(r":(\d{4})\b", r":2\1", text)
        text = re.sub(r"\B/(etc|var)/", rf"{self.sandbox.directory}/host{host}\g<0>", text)
        return text.replace("-o hearth", f"-o {os.getuid()}")

    def shell(self, host, script):
        lines = f"NODE=host{host} IP=10.0.0.{host}", SYSTEMCTL, self.variables, script
        return "bash", "-euc", self.localize(host, "\n".join(lines))

    def follow(self, block):
        """Runs each part of a block on the hosts that its comment names."""
        before, *parts = re.split(r"^# on (host1|every host).*\n", block, flags=re.M)
        ensure(not before.strip(), f"no host is named for: {before}")
        for place, script in zip(parts[::2], parts[1::2]):
            for host in HOSTS if place == "every host" else [1]:
                run(*self.shell(host, script), cwd=self.sandbox.directory)
                self.reconcile_daemons(host)
            self.reconcile_api_server()

    def reconcile_daemons(self, host):
        for file, command in DAEMONS.items():
            name, wanted = f"{command.split()[0]}{host}", os.path.exists(self.localize(host, file))
            if wanted and name not in self.daemons:
                self.daemons[name] = self.sandbox.start(name, *self.shell(host, f"exec {command}"))
                if name.startswith("hearthd"):
                    # systemctl returns only when the node has started.
                    probe = self.shell(host, "curl http://$IP:2481/livez")
                    wait_until(name, lambda: self.daemons[name].poll() or run(*probe))
                    ensure(self.daemons[name].poll() is None, f"{name} exited")
            elif not wanted and name in self.daemons:
                kill(self.daemons.pop(name))

    def reconcile_api_server(self):
        manifest = pathlib.Path(self.localize(1, "/etc/kubernetes/manifests/kube-apiserver.yaml"))
        if manifest.exists() and not self.server:
            store = types.SimpleNamespace(urls=re.findall(r"https://\S+", manifest.read_text()))
            flags = self.localize(1, API_SERVER_FLAGS).split()
            self.server = ApiServer(self.sandbox, store, *flags)
        elif not manifest.exists() and self.server:
            kill(self.server.process)
            self.server = None

    def etcdctl(self, port, arguments, certificate="apiserver-etcd-client", status=0):
        """Runs on host2, which receives the data only through replication."""
        return run(*self.shell(2, (
            f"ETCDCTL_CERT=$PKI/{certificate}.crt ETCDCTL_KEY=$PKI/{certificate}.key etcdctl "
            f"--endpoints https://$IP:{port} --{{dial,command}}-timeout=30s {arguments}"
        )), status=status)


class Workload:
    """Kubernetes objects of several kinds. `maps` is the path of the ConfigMaps."""

    def __init__(self, hosts):
        self.hosts, self.maps = hosts, populate(hosts.server)

    @contextlib.contextmanager
    def preserved(self):
        """Writes more objects and keeps a watch open while the body replaces the store."""
        server, item = self.hosts.server, f"{self.maps}/item1"
        paged_list(server)
        events = server.watch(self.maps, version(server.get(self.maps, limit=1)))
        seen = server.update(item, server.get(item) | {"data": {"n": "before"}})
        ensure_equal("event", ("MODIFIED", seen), next(events))
        before = all_objects(server)
        yield
        server = self.hosts.server
        ensure_same_items(before, all_objects(server))
        listed = version(server.get(self.maps, limit=1))
        updated = server.update(item, seen | {"data": {"n": "after"}})
        ensure(version(seen) <= listed < version(updated), "the resource version went back")
        try:
            event = next(server.watch(self.maps, version(seen)))
        except Expired:
            # After any restart, an API server may tell its watchers to list again.
            event = next(server.watch(self.maps, listed))
        ensure_equal("event of the resumed watch", ("MODIFIED", updated), event)


@contextlib.contextmanager
def data_preserved(hosts, stop_writers, source_port, target_port):
    """Stops the writers, and compares the source before the body with the target after it."""
    hosts.follow(stop_writers)
    # In Hearth, this takes the store's revision past that of its newest key.
    hosts.etcdctl(source_port, "lease grant 3600")
    revision, before = read_store(hosts, source_port)
    yield
    new_revision, after = read_store(hosts, target_port)
    ensure(new_revision >= revision, f"the revision went from {revision} to {new_revision}")
    ensure_same_items(before, after)
    check_users(hosts, target_port)


def read_store(hosts, port):
    """Returns the revision, and a dictionary of the keys, leases, users and roles."""
    response = json.loads(hosts.etcdctl(port, "get '' --from-key -w json"))
    ensure(any("lease" in key for key in response["kvs"]), "no key has a lease")
    items = {key["key"]: key for key in response["kvs"]}
    for command in "lease list", "user list", "role list", "role get shop":
        items[command] = sorted(hosts.etcdctl(port, command).splitlines())
    return response["header"]["revision"], items


def ensure_same_items(before, after):
    for name in before | after:
        ensure_equal(name, before.get(name), after.get(name))


def check_users(hosts, port):
    for arguments, status, expected in [
        ("--user root:root-password put motd hello", 0, "OK"),
        ("--user shop:shop-password put shop/cart 1", 0, "OK"),
        ("--user shop:shop-password get motd", 0, "hello"),
        ("--user shop:shop-password put motd bye", 1, "permission denied"),
        ("--user shop:shop-password get --prefix /registry/", 1, "permission denied"),
        ("--user shop:wrong get motd", 2, "authentication failed"),
        # The CN of this certificate is not a user.
        ("get motd", 1, "permission denied"),
    ]:
        output = hosts.etcdctl(port, arguments, "etcd/healthcheck-client", status)
        ensure(expected in output, f"etcdctl {arguments}: expected {expected!r}, got {output}")
