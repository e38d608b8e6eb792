"""The console reports the outcome of a write truthfully, and a retry applies it at most once."""

import base64
import hmac
import json
import signal

from etcd_scenarios.cluster import NODES, Cluster
from etcd_scenarios.sandbox import ensure, ensure_equal, wait_until

from .client import Client, Console

# The first attempt and the automatic retries.
ATTEMPTS = 3
IS_SETTLED = "() => !/Sending|Retrying/.test(document.querySelector('[role=status]').innerText)"


def check(sandbox, browser):
    node = Console(sandbox, "outcomes")
    page = browser.open(node.url)
    lost_responses(sandbox, node, page)
    automatic_resend(sandbox, node, page)
    page.click("Members")
    page.shows("The cluster is healthy.")
    node.server.kill()
    page.shows("The server is not responding.", "#banner")
    page.shows("The state of the cluster is unknown.", ".verdict")
    sandbox.passed("the console reports that its node is down")
    lost_quorum(sandbox, browser)
    tokens(sandbox, browser)
    passwords(sandbox, browser)


def drop(page):
    page.call("Fetch.failRequest", requestId=page.next_paused()["requestId"], errorReason="Failed")


def respond(page, status):
    """Replaces the next paused response with a proxy's error page."""
    request_id = page.next_paused()["requestId"]
    page.call("Fetch.fulfillRequest", requestId=request_id, responseCode=status, body="")


def lost_responses(sandbox, node, page):
    ensure(not page.run("() => isSecureContext"), "the console must be tested on plain HTTP")
    node.put("setting", "one")
    node.put("obsolete", "one")
    session = node.open_session("worker")

    def lose_first_response(pattern, action, outcome):
        page.intercept(pattern, "Response")
        action()
        drop(page)
        page.stop_intercepting()
        page.says(outcome)

    page.click("Ages")
    page.type("[name=name]", "Ada")
    page.type("[name=age]", "36")
    lose_first_response("*/age", lambda: page.press("Enter"), "Appended 36")
    page.shows("1 age")
    ensure_equal("the ages", [["Ada", 36]], node.call("GET", "/age/Ada"))
    page.click("Locks")
    lose_first_response(
        f"*/v1/sessions/{session}", lambda: page.click("Close…", reply=True), "Closed session"
    )
    page.open_key("obsolete")
    page.click("Delete…")
    lose_first_response("*/v1/kv/*", lambda: page.click("Delete this"), "Deleted")
    sandbox.passed("an append, a session close and a delete whose response is lost succeed once")

    page.open_key("setting")
    page.type("textarea", "X")
    page.intercept("*/v1/kv/*", "Response")
    page.click("Save…")
    page.click("Write this")
    for _ in range(ATTEMPTS - 1):
        respond(page, 502)
    respond(page, 404)
    page.says("Retry cannot apply it twice")
    page.stop_intercepting()
    ensure(not page.offers("Save…"), "the editor is enabled while the outcome is unknown")
    page.click("Members", reply=False)
    revision = node.item("setting")["revision"]
    node.put("setting", "theirs")
    page.click("Retry")
    page.says(f"Saved at revision {revision}")
    ensure_equal("the value", b"theirs", node.item("setting")["value"])
    sandbox.passed("a proxy's error is an unknown outcome, which a retry resolves")


def automatic_resend(sandbox, node, page):
    """After a connection closes, the script sees only the response to the browser's own resend."""
    problem = {"code": "no_leader", "detail": "none", "outcome": "not_applied", "retryable": True}
    page.go("ages", name="Bob")
    page.type("[name=age]", "7")
    page.intercept("*/age", "Response")
    page.press("Enter")
    for _ in range(ATTEMPTS):
        page.call(
            "Fetch.fulfillRequest", requestId=page.next_paused()["requestId"], responseCode=503,
            responseHeaders=[{"name": "content-type", "value": "application/problem+json"}],
            body=base64.b64encode(json.dumps(problem).encode()).decode(),
        )
    page.says("Retry cannot apply it twice")
    page.stop_intercepting()
    page.click("Retry")
    page.says("Appended 7")
    ensure_equal("the ages", [["Bob", 7]], node.call("GET", "/age/Bob"))
    sandbox.passed("a temporary rejection, which may follow an automatic resend, is not a failure")


def lost_quorum(sandbox, browser):
    cluster = Cluster(sandbox, "hearth")
    clients = [Client(address) for address in cluster.http]
    clients[0].put("setting", "one")
    page = browser.open(f"{clients[0].url}#keys?key=setting")
    page.type("textarea", "X")
    page.click("Save…")
    # The write is applied, but its response is lost. The cluster then loses its quorum, so each
    # retry gets a real error that says nothing about the first attempt.
    page.intercept("*/v1/kv/*", "Response")
    page.click("Write this")
    page.until("the first response", lambda: page.paused)
    wait_until("the write", lambda: clients[0].item("setting")["value"] == b"oneX")
    for node in NODES[1:]:
        cluster.processes[node].send_signal(signal.SIGSTOP)
    drop(page)
    page.stop_intercepting()
    page.wait(IS_SETTLED)
    page.says("Outcome unknown")
    for node in NODES[1:]:
        cluster.processes[node].send_signal(signal.SIGCONT)
    wait_until("a quorum", lambda: clients[0].item("setting"))

    def retry():
        page.click("Retry")
        page.wait(IS_SETTLED)
        return "Saved" in page.text("[role=status]")

    page.until("a retry to succeed", retry)
    ensure_equal("the version", 2, clients[0].item("setting")["version"])
    page.close()
    cluster.destroy()
    sandbox.passed("without a quorum, an applied write is not reported as failed")


def tokens(sandbox, browser):
    entries, tokens = [], {}
    for digit, role in ("1", "read"), ("2", "write"):
        secret = digit * 64
        tokens[role] = f"hearth_{digit * 16}_{secret}"
        hashed = hmac.digest(bytes(16), secret.encode(), "sha256").hex()
        fields = {"id": digit * 16, "name": role, "role": role, "salt": "0" * 32, "hash": hashed}
        entries += ["[[token]]", *(f"{name} = '{value}'" for name, value in fields.items())]
    file = sandbox.write("tokens.toml", "\n".join(entries))
    file.chmod(0o600)
    node = Console(sandbox, "tokens", "--security-tokens", file)
    node.headers = {"authorization": f"Bearer {tokens['write']}"}
    node.put("motto", "hello")
    page = browser.open(f"{node.url}#keys?key=motto")

    def use(token):
        page.type("#secret", token, replace=True)
        page.press("Enter")

    page.shows("Log in to continue", "#banner")
    use(tokens["read"])
    page.type("textarea", "X")
    page.save("Not written: ")
    page.says("role")
    use(tokens["write"])
    page.save()
    ensure_equal("the value", b"helloX", node.item("motto")["value"])
    exposed = page.run("() => [location.href, document.cookie, JSON.stringify(localStorage)]")
    exposed += [sent["url"] for sent in page.requests]
    ensure("hearth_" not in str(exposed), f"the token is exposed: {exposed}")
    use("invalid €")
    page.shows("Log in to continue", "#banner")
    ensure(page.value() is None, "the previous token's data is still shown")
    sandbox.passed("the console prompts for a token, and an edit survives a change of token")


def passwords(sandbox, browser):
    node, password = Console(sandbox, "passwords"), " s3cret:€ "
    node.put("motto", "hello")
    node.etcd.call("POST", "/v3/auth/user/add", {"name": "root", "password": password})
    node.etcd.call("POST", "/v3/auth/user/grant", {"user": "root", "role": "root"})
    node.etcd.call("POST", "/v3/auth/enable", {})
    page = browser.open(f"{node.url}#keys?key=motto")
    page.shows("Log in to continue", "#banner")
    page.type("#user", "root")
    page.type("#secret", password)
    page.press("Enter")
    page.type("textarea", "X")
    page.save()
    page.click("Log out")
    page.shows("Log in to continue", "#banner")
    ensure(page.value() is None, "the user's data is still shown")
    kept = page.run("() => [location.href, secret.value, {...localStorage, ...sessionStorage}]")
    ensure("s3cret" not in str(kept) and "Basic" not in str(kept), f"the password is kept: {kept}")
    sandbox.passed("the console accepts a user and password, and forgets them at logout")
