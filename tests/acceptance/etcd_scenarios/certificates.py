"""Presents many kinds of certificate, and revocation lists, to etcd and Hearth."""

import contextlib
import http.client
import os
import pathlib
import re
import shutil
import signal
import socket
import ssl
import time

from .sandbox import (TIMEOUT_SECONDS, beside_hearthd, ensure, ensure_equal, ensure_like_etcd, kill,
                      run, wait_until)

CA = "basicConstraints=critical,CA:TRUE"
ANY_USAGE = "extendedKeyUsage=anyExtendedKeyUsage"
UNKNOWN_CRITICAL = "1.2.3.4=critical,ASN1:NULL"
# The values in these tables are arguments of `issue`.
AUTHORITIES = {
    "ca": {},
    "p384-ca": dict(key="P-384"),
    "p521-ca": dict(key="P-521"),
    "rsa-ca": dict(key="2048"),
    "weak-ca": dict(key="1024"),
    "ed25519-ca": dict(key="ed25519"),
    "v1-ca": dict(extensions=None),
    "expired-ca": dict(days=0),
    "upper": dict(issuer="ca"),
    "lower": dict(issuer="upper"),
    "revoked-ca": dict(issuer="ca"),
    "server-ca": dict(extensions=f"{CA}\nextendedKeyUsage=serverAuth"),
    "no-signing-ca": dict(extensions=f"{CA}\nkeyUsage=digitalSignature"),
    "no-signing-intermediate": dict(issuer="ca", extensions=f"{CA}\nkeyUsage=digitalSignature"),
    "shallow-ca": dict(extensions=f"{CA},pathlen:0"),
    "too-deep": dict(issuer="shallow-ca"),
}
COMMON = {
    "plain": {},
    "v1": dict(extensions=None),
    "self-signed": dict(issuer=None, extensions=CA),
    "ca-flag": dict(extensions=CA),
    "no-san": dict(san=False),
    "p521": dict(key="P-521", issuer="p521-ca", flags="-sha512"),
    "ed25519": dict(key="ed25519", issuer="ed25519-ca"),
    "rsa1024": dict(key="1024"),
    "rsa2560": dict(key="2560"),
    "rsa-pss": dict(key="2048", issuer="rsa-ca",
                    flags="-sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest"),
    "any-usage": dict(extensions=ANY_USAGE),
    "no-signing": dict(key="2048", extensions="keyUsage=critical,keyEncipherment"),
    "odd-order": dict(issuer="lower", chain=["ca", "v1-ca", "upper", "lower"]),
    "critical-policy": dict(extensions="certificatePolicies=critical,1.2.3.4"),
}
CLIENTS = COMMON | {
    "client-usage": dict(extensions="extendedKeyUsage=critical,clientAuth"),
    "p384": dict(key="P-384", issuer="p384-ca", flags="-sha384"),
    "p256-sha512": dict(flags="-sha512"),
    "p384-sha512": dict(issuer="p384-ca", flags="-sha512"),
    "p521-sha256": dict(issuer="p521-ca"),
    "p521-sha384": dict(issuer="p521-ca", flags="-sha384"),
    "from-v1-ca": dict(issuer="v1-ca"),
    "from-shallow-ca": dict(issuer="shallow-ca"),
    "from-weak-ca": dict(issuer="weak-ca"),
    "intermediates": dict(issuer="lower", chain=["lower", "upper"]),
    "self-signed-leaf": dict(issuer=None, subject="/O=leaf/CN=app"),
    "printable-cn": dict(mask="MASK:0x2"),
    "t61-cn": dict(mask="MASK:0x4"),
    "bmp-cn": dict(mask="MASK:0x800"),
    "two-cns": dict(subject="/CN=other/CN=app"),
}
# Both stores must refuse these.
INVALID_CLIENTS = {
    "expired": dict(days=0),
    "server-usage": dict(extensions="extendedKeyUsage=serverAuth"),
    "sha1": dict(issuer="rsa-ca", flags="-sha1"),
    "unknown-critical": dict(extensions=UNKNOWN_CRITICAL),
    "no-intermediate": dict(issuer="lower"),
    "untrusted": dict(issuer=None),
    "from-expired-ca": dict(issuer="expired-ca"),
    "from-leaf": dict(issuer="self-signed-leaf"),
    "from-other-p521-ca": dict(issuer="other-p521-ca"),
    "self-signed-expired": dict(issuer=None, days=0),
    "from-server-ca": dict(issuer="server-ca"),
    "from-no-signing-ca": dict(issuer="no-signing-ca"),
    "from-no-signing": dict(issuer="no-signing-intermediate", chain=["no-signing-intermediate"]),
    "from-too-deep": dict(issuer="too-deep", chain=["too-deep"]),
    "revoked": {},
    "revoked-by-root": dict(issuer="upper", chain=["upper"]),
    "from-revoked-ca": dict(issuer="revoked-ca", chain=["revoked-ca"]),
}
SERVERS = COMMON | {
    "sec1": dict(traditional=True),
    "p521-sec1": dict(key="P-521", traditional=True),
    "pkcs1": dict(key="2048", traditional=True),
    "unrelated-chain": dict(chain=["rsa-ca"]),
    "expired": dict(days=0),
}
# What only Hearth refuses, and the property that it must name.
REFUSED_CLIENTS = {
    "v1": "version 1", "ca-flag": "CA:TRUE", "critical-policy": "critical extension",
    "rsa1024": "RSA with 2048", "from-weak-ca": "under 2048 bits",
}
REFUSED_SERVERS = {"rsa1024": "RSA with 2048", "rsa2560": "RSA with 2048"}


def openssl(arguments):
    return run("openssl", *arguments.split())


def read(*files):
    return b"".join(pathlib.Path(file).read_bytes() for file in files)


def install(file, content):
    pathlib.Path("next").write_bytes(content)
    os.replace("next", file)


def issue(sandbox, name, *, key="P-256", issuer="ca", subject="/CN=app", san=True, days=90,
          extensions="basicConstraints=CA:FALSE", mask="utf8only", flags="", chain=(),
          traditional=False):
    """Writes NAME.crt and NAME.key. A numeric `key` is the size of an RSA key."""
    if key.isdigit():
        key = f"rsa:{key}"
    elif key.startswith("P-"):
        key = f"ec -pkeyopt ec_paramgen_curve:{key}"
    sandbox.write("req.cnf", f"[req]\ndistinguished_name=dn\nstring_mask={mask}\n[dn]\n")
    request = f"req -config req.cnf -newkey {key} -nodes -keyout {name}.key -subj {subject}"
    signer = f"-CA {issuer}.crt -CAkey {issuer}.key" if issuer else ""
    if extensions is None:
        # Since OpenSSL 3.2, version 1 needs its own option.
        version = "-x509" if re.match(r"OpenSSL 3\.[01]\.", openssl("version")) else "-x509v1"
        openssl(f"{request} {version} {signer} -days {days} -out {name}.crt")
        return
    sandbox.write("ext.cnf", extensions + (f"\nsubjectAltName=IP:{sandbox.host}" if san else ""))
    openssl(f"{request} -out csr")
    openssl(f"x509 -req -in csr {signer or f'-key {name}.key'} -days {days} -extfile ext.cnf "
            f"{flags} -out {name}.crt")
    install(f"{name}.crt", read(*(f"{part}.crt" for part in [name, *chain])))
    if traditional:
        install(f"{name}.key", openssl(f"pkey -traditional -in {name}.key").encode())


def revocation_list(sandbox, issuer, *names):
    """Returns an expired version 1 list, which etcd still applies."""
    sandbox.write("index", "")
    sandbox.write("ca.cnf", "[it]\ndatabase=index\ndefault_md=sha256\nunique_subject=no\n")
    command = f"ca -config ca.cnf -name it -cert {issuer}.crt -keyfile {issuer}.key"
    for name in names:
        openssl(f"{command} -revoke {name}.crt")
    dates = "-crl_lastupdate 200101000000Z -crl_nextupdate 200102000000Z"
    return openssl(f"{command} -gencrl {dates}").encode()


class Server:
    """A single node with the certificate `name`."""

    def __init__(self, sandbox, store, name):
        self.address, self.log_name = sandbox.address(), f"{store}-{name}"
        self.sandbox, url = sandbox, f"https://{self.address}"
        shutil.rmtree("data", ignore_errors=True)
        if store == "etcd":
            self.path, self.command = "/version", ["etcd", *f"""--listen-client-urls={url}
                --advertise-client-urls={url} --listen-peer-urls=http://{sandbox.address()}
                --heartbeat-interval=5 --election-timeout=25 --cert-file={name}.crt
                --key-file={name}.key --client-cert-auth --trusted-ca-file=trusted
                --client-crl-file=crl --data-dir=data""".split()]
        else:
            # This path needs a role, so it also shows that the CN was read.
            self.path, self.command = "/v1/cluster", [beside_hearthd("hearthd"), *f"""
                --http-listen={self.address} --peer-listen={sandbox.address()} --data-dir=data
                --compute-cpu-pool=0 --compute-local-program-pool=0 --security-tokens=tokens
                --security-tls-cert={name}.crt --security-tls-key={name}.key
                --security-client-ca=trusted --security-client-crl=crl""".split()]
        self.process = sandbox.start(self.log_name, *self.command)
        wait_until(self.log_name, lambda: self.process.poll() or self.accepts("plain"))

    def connect(self, name, version=ssl.TLSVersion.TLSv1_3):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.maximum_version = version
        context.set_ciphers("DEFAULT:@SECLEVEL=0")
        context.load_cert_chain(f"{name}.crt", f"{name}.key")
        return http.client.HTTPSConnection(self.address, context=context, timeout=TIMEOUT_SECONDS)

    def status(self, connection):
        with contextlib.suppress(OSError):
            connection.request("GET", self.path)
            response = connection.getresponse()
            response.read()
            return response.status

    def accepts(self, *client):
        with contextlib.closing(self.connect(*client)) as connection:
            return self.status(connection) == 200

    def check(self, *flags, status):
        return run(*self.command, "--check-config", *flags, status=status)

    def log(self):
        return self.sandbox.log(self.log_name)

    def await_log(self, text):
        wait_until(f"'{text}' in the log", lambda: text in self.log())


def compare(sandbox):
    os.chdir(sandbox.directory)
    for name, options in AUTHORITIES.items():
        issue(sandbox, name, **dict(issuer=None, subject=f"/CN={name}", extensions=CA) | options)
    issue(sandbox, "other-p521-ca", key="P-521", issuer=None, subject="/CN=p521-ca", extensions=CA)
    for name, options in (CLIENTS | INVALID_CLIENTS | SERVERS).items():
        issue(sandbox, name, **options)
    trusted = [name for name, options in AUTHORITIES.items() if "issuer" not in options]
    trusted += [name for name in CLIENTS | INVALID_CLIENTS if name.startswith("self-signed")]
    install("trusted", read(*(f"{name}.crt" for name in trusted)))
    install("crl.pem", revocation_list(sandbox, "ca", "revoked", "revoked-ca", "revoked-by-root"))
    openssl("crl -in crl.pem -outform DER -out crl")
    install("tokens", b'token = []\n[[certificate]]\nname = "app"\nrole = "read"\nrevoked = false')

    # Lets the certificates with `days=0` expire.
    time.sleep(1)
    etcd, hearth = observe(sandbox, "etcd"), observe(sandbox, "hearth")
    for (side, name, version), accepted in etcd.items():
        ensure_equal(f"etcd, {side} {name}", side == "server" or name in CLIENTS, accepted)
        if name in (REFUSED_CLIENTS if side == "client" else REFUSED_SERVERS):
            etcd[side, name, version] = False
    ensure_like_etcd(etcd, hearth)
    sandbox.passed(f"{len(CLIENTS | INVALID_CLIENTS)} client and {len(SERVERS)} server kinds")
    check_remedies(sandbox)
    check_reloads(sandbox)


def observe(sandbox, store):
    seen = {}
    for name in SERVERS:
        server = Server(sandbox, store, name)
        for version in ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3:
            seen["server", name, version.name] = server.accepts("plain", version)
            for client in CLIENTS | INVALID_CLIENTS if name == "plain" else ():
                seen["client", client, version.name] = server.accepts(client, version)
        kill(server.process)
    return seen


def check_remedies(sandbox):
    def reissue(message, reason):
        command = re.search(f"{reason}.*`(openssl .*?)`", message)
        ensure(command, f"no '{reason}' and command in: {message}")
        run("sh", "-c", command[1].replace("NAME", "app").replace("ADDRESS", sandbox.host))

    def use_cli(server, name):
        run(beside_hearthd("hearth"), f"--endpoints=https://{server.address}", "--ca=trusted",
            f"--cert={name}.crt", f"--key={name}.key", "--timeout=60s", "status")
        kill(server.process)

    for name, reason in REFUSED_SERVERS.items():
        reissue(Server(sandbox, "hearth", name).check(status=1), reason)
    use_cli(Server(sandbox, "hearth", "new"), "plain")

    server = Server(sandbox, "hearth", "p521")
    files = (f"{name}.crt" for name in CLIENTS | INVALID_CLIENTS)
    report = server.check("--check-client-cert", *files, status=1)
    refused = dict(re.findall(r"--check-client-cert (\S+)\.crt: (.*)", report))
    ensure_equal("refused by the check", sorted(REFUSED_CLIENTS | INVALID_CLIENTS), sorted(refused))
    for name, reason in REFUSED_CLIENTS.items():
        ensure(not server.accepts(name), f"{name} is accepted")
        server.await_log(refused[name])
        reissue(refused[name], reason)
        ensure(server.accepts("new"), f"{name} is refused after it was reissued")
    server.check("--check-client-cert", "new.crt", status=0)
    use_cli(server, "p521")
    sandbox.passed("the log and --check-config name each property, and their commands work")


def check_reloads(sandbox):
    def replace_certificate(name):
        install("node.key", read(f"{name}.key"))
        install("node.crt", read(f"{name}.crt"))

    def reload(expected):
        server.process.send_signal(signal.SIGHUP)
        server.await_log(expected)

    def serves(name):
        served = ssl.get_server_certificate(tuple(server.address.split(":")))
        return served.encode() == read(f"{name}.crt")

    replace_certificate("no-san")
    server = Server(sandbox, "hearth", "node")
    server.await_log("clients may refuse the certificate: its subject alternative names")
    server.await_log("a list expired")
    issue(sandbox, "renewed", san=False)
    replace_certificate("renewed")
    reload("reloaded certificates")
    wait_until("a renewal with the same defect", lambda: serves("renewed"))
    replace_certificate("v1")
    reload("version 1")
    ensure(serves("renewed"), "a certificate with a new defect is served")

    # The refused certificate stays in place, so the node also keeps its TLS sessions.
    idle, watch, resumed = (server.connect("p384") for _ in range(3))
    ensure_equal("before the revocation", 200, server.status(idle))
    context, session = idle.sock.context, idle.sock.session
    watch.request("GET", "/v1/watch?prefix=a")
    events = watch.getresponse()
    ensure_equal("a watch", 200, events.status)
    lists = read("crl.pem") + revocation_list(sandbox, "p384-ca", "p384")
    install("crl", lists)
    wait_until("401 on an open connection", lambda: server.status(idle) == 401)
    with contextlib.suppress(http.client.IncompleteRead, ConnectionError, ssl.SSLError):
        wait_until("the end of the watch", lambda: not events.read1())
    resumed.sock = context.wrap_socket(
        socket.create_connection((resumed.host, resumed.port)), session=session
    )
    ensure(resumed.sock.session_reused, "the session was not resumed")
    ensure_equal("a resumed session", 401, server.status(resumed))
    for part, expected in (lists[:-60], "not a complete"), (read("crl.pem"), "lost a list"):
        install("crl", part)
        reload(expected)
        accepted = [name for name in ("revoked", "p384", "p384-sha512") if server.accepts(name)]
        ensure_equal("with a half-written file", ["p384-sha512"], accepted)
    sandbox.passed("revocation reaches open connections, and bad files replace nothing")
