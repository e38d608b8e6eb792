"""Tests the installed package against three nodes. `.ci/checks/examples` runs this file."""

import concurrent.futures
import contextlib
import datetime
import gc
import http.server
import itertools
import json
import math
import multiprocessing
import os
import signal
import socket
import sys
import threading
import unittest
from unittest import mock

import httpx

import hearth
from etcd_scenarios.cluster import Cluster
from etcd_scenarios.sandbox import TIMEOUT_SECONDS, Sandbox, ensure, wait_until
from hearth import op

# Long enough that nothing expires during a test, however slow the machine is.
LONG = 3600


def admin(method, path, **options):
    return client._transport.send(method, path, **options)


def eventually(attempt):
    """Repeats a step with a short TTL, which a slow machine may let expire too early."""
    def survived():
        with contextlib.suppress(hearth.Lost):
            return attempt()

    return wait_until(attempt.__name__, survived)


def background(function):
    """Unlike an executor's thread, this one cannot keep a failed test from exiting."""
    future = concurrent.futures.Future()

    def run():
        try:
            future.set_result(function())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


def sockets():
    """Returns the sockets that this process has open."""
    links = (os.path.realpath(entry) for entry in os.scandir("/proc/self/fd"))
    return {link.rpartition("/")[2] for link in links if "socket:" in link}


def connect(endpoints=None, **variables):
    with mock.patch.dict(os.environ, variables):
        return hearth.Client(endpoints or cluster.http, timeout=LONG, attempt_timeout=LONG)


class Case(unittest.TestCase):
    @contextlib.contextmanager
    def fails(self, kind, code):
        with self.assertRaises(kind) as caught:
            yield caught
        self.assertEqual((type(caught.exception), caught.exception.code), (kind, code))


class Fork(Case):
    def in_children(self, *functions):
        fork = multiprocessing.get_context("fork")
        children = [fork.Process(target=function, daemon=True) for function in functions]
        for child in children:
            child.start()
        for child in children:
            child.join(TIMEOUT_SECONDS)
            self.assertEqual(child.exitcode, 0)

    def test_children_read_their_own_responses(self):
        def reader(key):
            client.put(key, key)
            return lambda: self.assertEqual(
                {client.get(key).value for _ in range(50)}, {key.encode()})

        self.in_children(*(reader(f"fork/{number}") for number in range(4)))

    def test_child_takes_no_events_from_its_parent(self):
        events = client.watch("forked/")
        client.put("forked/a", "")
        next(events)
        client.put("forked/b", "")
        self.in_children(lambda: self.assertEqual(next(events).key, "forked/b"))
        client.put("forked/c", "")
        self.assertEqual(next(events).key, "forked/b")

    def test_child_keeps_no_connection_open(self):
        before, own = sockets(), connect()
        own.get("fork")
        opened = sockets() - before
        self.in_children(lambda: self.assertFalse(opened & sockets()))

    def test_lock_stays_with_the_parent(self):
        with client.lock("fork", ttl=LONG) as lock:
            self.in_children(lambda: self.assertTrue(lock.lost), lock.close, client.close)
            client.put("fork/fenced", "", fence=lock)


class Data(Case):
    def test_awkward_names(self):
        events = client.watch()
        for name in ".", "..", "a/../b", "/a//", "%2F%", "a b+c?d#e&f", "å\u2028\u0085":
            revision = client.put(name, b"\xff\n\n")
            entry = hearth.Entry(name, b"\xff\n\n", revision, 1, None)
            self.assertEqual(client.get(name), entry)
            self.assertIn(entry, client.list(name).entries)
            self.assertEqual(next(event for event in events if event.key == name).entry, entry)
            with client.lock(name, ttl=LONG) as lock:
                self.assertTrue(client.delete(name, fence=lock))
            self.assertIsNone(client.get(name))
            self.assertFalse(client.delete(name))
        with self.assertRaises(hearth.Rejected):
            client.delete("")
        with self.fails(hearth.Rejected, "uri_too_long"):
            client.put("k" * 70_000, "v")

    def test_conditions_and_ttl(self):
        revision = client.put("cas", "a", if_revision=0, ttl=LONG)
        self.assertTrue(0 < client.get("cas").expires_in <= LONG + 1)
        with self.fails(hearth.Rejected, "precondition_failed"):
            client.put("cas", "b", if_revision=0)
        client.put("cas", "b", if_revision=revision)
        with self.fails(hearth.Rejected, "precondition_failed"):
            client.delete("cas", if_revision=revision)
        self.assertEqual(client.get("cas", revision=revision).value, b"a")

    def test_reads_refuse_a_future_time(self):
        future = datetime.datetime.now() + datetime.timedelta(days=1)
        for read in client.get, client.list:
            with self.fails(hearth.Rejected, "invalid_parameter"):
                read("past", at=future)

    def test_list_reads_all_pages_at_one_revision(self):
        # A page ends at 4 MiB.
        for number in range(6):
            revision = client.put(f"page/{number}", bytes(900_000))
        with hearth.Client(cluster.http, timeout=TIMEOUT_SECONDS, attempt_timeout=60) as reader:
            send, pages = reader._transport.send, []

            def send_then_delete(*arguments, **options):
                pages.append(send(*arguments, **options))
                client.delete("page/5")
                return pages[-1]

            reader._transport.send = send_then_delete
            listing = reader.list("page/")
        self.assertGreater(len(pages), 1)
        self.assertEqual((len(listing.entries), listing.entries[-1].revision), (6, revision))
        client.txn(*(op.delete(entry.key) for entry in listing.entries))

    def test_ages(self):
        for age in 36, 7:
            client.add_age("Ada L.", age)
        self.assertEqual(client.ages("Ada L."), [36, 7])
        client.delete_ages("Ada L.")
        self.assertEqual(client.ages("Ada L."), [])

    def test_transactions(self):
        def run():
            return client.txn(op.put("t", "true"), op.add("n", 2), op.delete("none"),
                              when=[op.check("t", exists=False)], otherwise=[op.get("t")])

        put, add, delete = run().results
        self.assertEqual((put.created, add.count, delete.deleted), (True, 2, False))
        second = run()
        self.assertEqual((second.succeeded, second.results[0].entry.value), (False, b"true"))
        client.put("large", bytes(20_000))
        read = client.txn(op.get("large"), when=[op.check("t", value="true")])
        self.assertEqual(read.results[0].entry.value, bytes(20_000))

    def test_truth_of_results(self):
        operations = [op.get("r"), op.delete("r"), op.add("r", 0), op.get("r"), op.delete("r")]
        failed = client.txn(when=[op.check("r", exists=True)], otherwise=operations)
        self.assertFalse(failed)
        self.assertEqual([*map(bool, failed.results)], [False, False, True, True, True])
        self.assertFalse(client.list("truth"))
        self.assertTrue(client.txn(op.put("truth", "")))
        self.assertEqual([*client.list("truth")], [client.get("truth")])
        self.assertRaises(TypeError, client.put, "truth", None)

    def test_bounded_add(self):
        client.txn(op.add("rate", ttl=LONG, min=0, max=2))
        self.assertEqual(client.txn(op.add("rate", ttl=9 * LONG, max=2)).results[0].count, 2)
        self.assertLessEqual(client.get("rate").expires_in, LONG + 1)
        for by in 1, -3:
            with self.fails(hearth.Rejected, "out_of_bounds") as caught:
                client.txn(op.put("rate-other", ""), op.add("rate", by, min=0, max=2))
            self.assertTrue(0 < caught.exception.retry_after <= LONG + 1)
        self.assertEqual((client.get("rate").value, client.get("rate-other")), (b"2", None))

    def test_touch(self):
        client.put("touched", "kept", ttl=LONG)
        self.assertEqual(client.txn(op.touch("touched", 9 * LONG)).results[0].key, "touched")
        entry = client.get("touched")
        self.assertEqual(entry.value, b"kept")
        self.assertGreater(entry.expires_in, 2 * LONG)
        with self.fails(hearth.Rejected, "key_not_found"):
            client.txn(op.touch("missing", 1))

    def test_watch_resumes_within_a_revision_until_compaction(self):
        events = client.watch("w/")
        client.txn(op.put("w/a", ""), op.put("w/b", "", ttl=0.001))
        first = next(events)
        resumed = itertools.islice(client.watch("w/", after=first.id), 2)
        self.assertEqual([(e.type, e.key) for e in resumed], [("put", "w/b"), ("expire", "w/b")])
        admin("POST", "/v1/compact", json={"revision": client.put("w/a", "")})
        # A linearizable read makes the node that serves the watch apply the compaction.
        client.get("w/a")
        with self.fails(hearth.Compacted, "compacted"):
            next(client.watch("w/a", exact=True, after=first.id))


class Outcomes(Case):
    def proxy(self, *script, **options):
        """Returns a client whose attempts get, in turn: `drop`, `forward` or an error code."""
        steps, seen = iter(script), []
        self.seen = seen

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_PUT(self):
                step, body = next(steps), self.rfile.read(int(self.headers["Content-Length"]))
                seen.append(self.headers)
                if step in ("drop", "forward"):
                    headers = {n: v for n, v in self.headers.items() if n.startswith("I")}
                    for node in itertools.cycle(cluster.http):
                        reply = httpx.put(f"http://{node}{self.path}", content=body,
                                          headers=headers, timeout=TIMEOUT_SECONDS)
                        if not reply.is_server_error:
                            break
                elif step == "bad_gateway":
                    reply = httpx.Response(502)
                else:
                    problem = {"code": step, "detail": "", "outcome": "not_applied",
                               "retryable": step == "no_leader"}
                    reply = httpx.Response(400, content=json.dumps(problem),
                                           headers={"Content-Type": "application/problem+json"})
                if step != "drop":
                    self.send_response_only(reply.status_code)
                    for header in reply.headers.items():
                        self.send_header(*header)
                    self.send_header("Connection", "close")
                    self.end_headers()
                    self.wfile.write(reply.content)

        server = self.enterContext(http.server.HTTPServer((sandbox.host, 0), Handler))
        background(lambda: server.serve_forever(0.01))
        self.addCleanup(server.shutdown)
        options = {"timeout": TIMEOUT_SECONDS, "attempt_timeout": TIMEOUT_SECONDS, **options}
        return self.enterContext(hearth.Client(f"{sandbox.host}:{server.server_port}", **options))

    def test_program_moves_to_a_free_node_and_never_runs_twice(self):
        seen, replies = [], iter([409, 200, 409, 409, 200, None])

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_POST(self):
                status, body = next(replies), self.rfile.read(int(self.headers["Content-Length"]))
                seen.append(self.headers["Hearth-Queue"])
                if status:
                    self.send_response_only(status)
                    self.send_header("Content-Type", "application/problem+json")
                    self.send_header("Hearth-Exit-Status", "3")
                    self.send_header("Hearth-Request-Id", "id")
                    self.end_headers()
                    self.wfile.write(body if status == 200 else json.dumps({
                        "code": "program_busy", "detail": "", "outcome": "not_applied",
                        "retryable": True}).encode())

        endpoints = []
        for _ in range(2):
            server = self.enterContext(http.server.HTTPServer((sandbox.host, 0), Handler))
            background(lambda server=server: server.serve_forever(0.01))
            self.addCleanup(server.shutdown)
            endpoints.append(f"{sandbox.host}:{server.server_port}")
        with connect(endpoints) as own:
            for _ in range(2):
                self.assertEqual(own.local_program(b"\xff"), hearth.ProgramOutput(3, b"\xff", "id"))
            self.assertRaises(hearth.OutcomeUnknown, own.local_program, "lost")
        self.assertEqual(seen, ["false", "false", "false", "false", "true", "false"])
        self.assertLess(client.local_program().exit_status, 100)

    def test_lost_response_is_applied_once(self):
        self.proxy("drop", "no_leader", "forward", user="u", password="p").add_age("once", 1)
        self.assertEqual(client.ages("once"), [1])
        self.assertEqual(["Idempotency-Key-Age" in h for h in self.seen], [False, True, True])
        self.assertEqual(self.seen[0]["Authorization"], "Basic dTpw")

    def test_rejection_describes_only_its_attempt(self):
        for first in "drop", "bad_gateway":
            with self.fails(hearth.OutcomeUnknown, "forbidden"):
                self.proxy(first, "no_leader", "forbidden").put("o", "")
        with self.fails(hearth.Rejected, "forbidden"):
            self.proxy("no_leader", "forbidden").put("o", "")

    def test_replayed_rejection_is_certain(self):
        with self.fails(hearth.Rejected, "precondition_failed"):
            self.proxy("drop", "forward").put("absent", "", if_revision=1)

    def test_deadline(self):
        with self.fails(hearth.OutcomeUnknown, None):
            self.proxy("drop", timeout=0).put("o", "")
        with self.fails(hearth.Unavailable, None):
            hearth.Client(sandbox.address(), timeout=0).put("o", "")

    def test_last_attempt_does_not_hide_the_cause(self):
        own = self.proxy("no_leader", "drop")
        with mock.patch("hearth._transport.random") as random:
            random.uniform.side_effect = 0, LONG  # The second pause would pass the deadline.
            with self.fails(hearth.OutcomeUnknown, "no_leader") as caught:
                own.put("o", "")
        self.assertIn("no_leader", str(caught.exception))


class Locks(Case):
    def test_taken_and_revoked(self):
        with self.fails(hearth.Lost, "lock_lost"), client.lock("revoked", ttl=LONG) as lock:
            for wait in 0, 0.1:
                with self.fails(hearth.Rejected, "lock_taken"):
                    client.lock("revoked", ttl=LONG, wait=wait)
            admin("DELETE", f"/v1/sessions/{lock.id}")
            with self.fails(hearth.Rejected, "lock_lost"):
                client.put("revoked", "", fence=lock)
            self.assertTrue(lock.lost)
        with self.fails(hearth.Lost, "session_not_found"), client.lock("revoked", ttl=LONG) as lock:
            admin("DELETE", f"/v1/sessions/{lock.id}")

    def test_renews_itself_until_the_quorum_is_lost(self):
        def outlive_the_ttl():
            lock = client.lock("quorum", ttl=2)
            client.put("timer", "", ttl=3)
            wait_until("the timer", lambda: not client.get("timer"))
            lock.check()
            return lock

        lock = eventually(outlive_the_ttl)
        cluster.kill(0)
        cluster.kill(1)
        try:
            self.assertTrue(lock.wait_lost(TIMEOUT_SECONDS))
            self.assertRaises(hearth.Lost, lock.check)
        finally:
            cluster.start(0, 1)
        lock.close()

    def test_paused_process(self):
        child = sandbox.start("paused", sys.executable, "-c", f"""if True:
            import contextlib, hearth, signal
            client, lock = hearth.Client({cluster.http}, timeout={TIMEOUT_SECONDS}), None
            while not lock:
                with contextlib.suppress(hearth.Lost):
                    lock = client.lock("paused", ttl=2)
            signal.raise_signal(signal.SIGSTOP)
            assert lock.lost""")
        wait_until("the pause", lambda: os.waitid(
            os.P_PID, child.pid, os.WSTOPPED | os.WEXITED | os.WNOHANG | os.WNOWAIT))
        with client.lock("paused", ttl=LONG, wait=TIMEOUT_SECONDS):
            child.send_signal(signal.SIGCONT)
            self.assertEqual(child.wait(TIMEOUT_SECONDS), 0, sandbox.log("paused"))


class Settings(Case):
    def test_precedence(self):
        secret = str(sandbox.write("secret", "\ufeffp\r\n"))
        (sandbox.directory / "hearth").mkdir()
        sandbox.write("hearth/contexts.toml", f"""\ufeffcurrent = "a"
            context.a = {{ endpoints = ["http://a:1"], token_file = "{secret}" }}
            context.b = {{ endpoints = ["http://b:1"], user = "u", password_file = "{secret}" }}""")
        self.enterContext(mock.patch("ssl.SSLContext.load_default_certs"))  # It is slow.

        def resolve(variables, **arguments):
            variables = {f"HEARTH_{name}": value for name, value in variables.items()}
            with mock.patch.dict(os.environ, variables, True, HOME=str(sandbox.directory),
                                 XDG_CONFIG_HOME=str(sandbox.directory)):
                return hearth.Client(**arguments)._transport

        for variables, arguments, host, authorization in [
            ({"TOKEN": ""}, {}, "a", "Bearer p"),
            ({"ENDPOINTS": "e:1"}, {}, "e", None),
            ({"TOKEN_FILE": secret}, {"endpoints": "http://e:1"}, "e", "Bearer p"),
            ({"CONTEXT": "b"}, {}, "b", "Basic dTpw"),
            ({"CONTEXT": "b\r", "TOKEN_FILE": "~/secret\r"}, {}, "b", "Bearer p"),
            ({"CONTEXT": "b", "TOKEN": "t", "TOKEN_FILE": secret}, {}, "b", "Bearer t"),
            ({"ENDPOINTS": "e:1", "TOKEN": "t"}, {"context": "b"}, "b", "Basic dTpw"),
            ({"TOKEN": "t", "USER": "u"}, {"token_file": secret}, "a", "Bearer p"),
            ({"TOKEN": "t", "PASSWORD_FILE": secret}, {"user": "u"}, "a", "Basic dTpw"),
            ({"USER": "u:p"}, {}, "a", "Basic dTpw"),
        ]:
            transport = resolve(variables, **arguments)
            self.assertEqual((*transport._rank, transport._headers.get("Authorization")),
                             (f"http://{host}:1", authorization), variables)
        for text, seconds in ("3", 3), ("500ms", 0.5), ("1h 30min", 5400), ("1m30s", 90):
            self.assertEqual(resolve({"TIMEOUT": text}).timeout, seconds)
        for variables in [
            {"ENDPOINTS": ""}, {"ENDPOINT": "e:1"}, {"ENDPOINTS": "e:1", "CONTEXT": "a"},
            {"CONTEXT": "c"}, {"USER": "u:p", "TOKEN": "t"}, {"TOKEN_FILE": os.devnull},
            {"CERT": secret}, {"CERT": secret, "KEY": secret}, {"TIMEOUT": "-1s"}, {"FENCE": "f"},
        ]:
            with self.subTest(variables):
                self.assertRaises(ValueError, resolve, variables)

    def test_credentials_stay_encrypted(self):
        urls = hearth._settings.urls
        for secret in {"token": "t"}, {"token_file": "f"}, {"user": "u:p"}:
            self.assertRaisesRegex(ValueError, "unencrypted", urls, {"endpoints": "a:1", **secret})
            self.assertEqual(urls({"endpoints": "http://a:1,localhost:1,[::1]:1", **secret}),
                             ["http://a:1", "http://localhost:1", "http://[::1]:1"])
            self.assertEqual(urls({"endpoints": "a:1,localhost:1,http://b:1", "ca": "f", **secret}),
                             ["https://a:1", "https://localhost:1", "http://b:1"])
        with mock.patch.dict(os.environ, http_proxy="proxy:1", no_proxy=""):
            self.assertIsNone(hearth._connection._proxy(httpx.URL("http://127.0.0.1:1")))

    def test_malformed_endpoints(self):
        for endpoint in "a..b:1", "a" * 64, "a b:1", "a:b", "a:65536", ":1", "[::1", "ftp://a":
            self.assertRaisesRegex(ValueError, "invalid endpoint", hearth.Client, endpoint)
        hearth.Client("[::1]:1,a_b.:1,https://bücher.example/prefix")

    def test_extreme_timeouts(self):
        with hearth.Client(cluster.http[0], timeout=math.inf, attempt_timeout=math.inf) as own:
            own.put("patient", "", fence=own.lock("patient", ttl=LONG))
        self.assertRaises(ValueError, client.put, "patient", "", ttl=math.inf)
        for name, value in itertools.product(["timeout", "attempt_timeout"], [-1, math.nan]):
            self.assertRaises(ValueError, hearth.Client, cluster.http, **{name: value})

    def test_variables_of_other_programs(self):
        connect(TRACEPARENT="not\nvalid").get("traced")
        for exempt in "other,*", "node", "http://node":
            with mock.patch.dict(os.environ, http_proxy="proxy:1", no_proxy=exempt):
                self.assertIsNone(hearth._connection._proxy(httpx.URL("http://node:1")))

    def test_inherited_fence(self):
        with client.lock("inherited", ttl=LONG) as lock:
            fenced = connect(HEARTH_FENCE=f"inherited/{lock.token}")
            fenced.put("inherited", "")
        with self.fails(hearth.Rejected, "lock_lost"):
            fenced.put("inherited", "")


class Resources(Case):
    def test_dropped_owners(self):
        # An idle process may never collect cycles.
        gc.disable()
        self.addCleanup(gc.enable)
        before, own = sockets(), connect([sandbox.address(), *cluster.http])
        events, lock = own.watch("dropped"), own.lock("dropped", ttl=LONG)
        own.put("dropped", "", session=lock)
        next(events)
        with self.assertLogs("hearth"):
            del own, events, lock
            wait_until("the session's end", lambda: not connect().get("dropped"))
        wait_until("closed sockets", lambda: sockets() <= before)

    def test_closed_client(self):
        with connect() as own:
            events, lock = own.watch("idle"), own.lock("closed", ttl=LONG)
            watcher = background(lambda: [*events])
            own.get("idle")
        self.assertRaises(hearth.Lost, lock.check)
        lock.close()
        client.lock("closed", ttl=LONG, wait=0).close()
        self.assertEqual(watcher.result(TIMEOUT_SECONDS), [])

    def test_closing_client_loses_all_locks_before_it_releases_one(self):
        own, lost = connect(), []
        locks = [own.lock(f"closing/{number}", ttl=LONG) for number in range(2)]
        own._transport.write = lambda *_, **__: lost.extend(lock.lost for lock in locks)
        own.close()
        self.assertEqual(lost, [True] * 4)

    def test_ended_threads(self):
        def contend():
            with self.fails(hearth.Rejected, "lock_taken"):
                own.lock("burst", ttl=LONG, wait=0.5)

        with client.lock("burst", ttl=LONG), connect(cluster.http[0]) as own:
            before = sockets()
            for thread in [background(contend) for _ in range(20)]:
                thread.result(TIMEOUT_SECONDS)
            self.assertLessEqual(len(sockets() - before), 8)


class Silence(Case):
    """The other timeouts are so long that only the detection of silence can end a wait."""

    def setUp(self):
        self.enterContext(
            mock.patch.multiple(hearth._transport, PROBE_SECONDS=0.25, STREAM_IDLE_SECONDS=LONG))

    def test_paused_node(self):
        watcher, writer, waiter = connect(), connect(), connect()
        events = watcher.watch("silent")
        writer.txn(op.add("silent"))
        next(events)
        with connect().lock("silent", ttl=LONG):
            lock = background(lambda: waiter.lock("silent", ttl=LONG))
            wait_until("the waiter", lambda: admin("GET", "/v1/locks/silent").json()["waiting"])
            cluster.processes[0].send_signal(signal.SIGSTOP)
            self.addCleanup(cluster.processes[0].send_signal, signal.SIGCONT)
            event = background(lambda: next(events))
            background(lambda: writer.txn(op.add("silent"))).result(TIMEOUT_SECONDS)
        lock.result(TIMEOUT_SECONDS).close()
        self.assertEqual(event.result(TIMEOUT_SECONDS).entry.value, b"2")
        cluster.processes[0].send_signal(signal.SIGCONT)
        self.assertEqual(connect(cluster.http[0]).get("silent").value, b"2")

    def test_stalled_handshake_and_body(self):
        for scheme, raw in ("https", b""), ("http", b"HTTP/1.1 200 \r\nContent-Length: 2\r\n\r\n["):
            server = self.enterContext(socket.create_server((sandbox.host, 0)))
            url = f"{scheme}://{sandbox.host}:{server.getsockname()[1]}"
            own = connect([url, *cluster.http])
            ages = background(lambda: own.ages("nobody"))
            self.enterContext(server.accept()[0]).sendall(raw)
            self.assertEqual(ages.result(TIMEOUT_SECONDS), [])
            rank = own._transport._rank
            self.assertNotEqual(min(rank, key=rank.get), url)

    def test_slow_node_is_kept_if_no_other_responds(self):
        server = self.enterContext(socket.create_server((sandbox.host, 0)))
        own = connect([f"{sandbox.host}:{server.getsockname()[1]}", sandbox.address()])
        ages = background(lambda: own.ages("nobody"))
        request, *_probes = (self.enterContext(server.accept()[0]) for _ in range(3))
        request.sendall(b"HTTP/1.1 200 \r\nContent-Length: 2\r\n\r\n[]")
        self.assertEqual(ages.result(TIMEOUT_SECONDS), [])


class Failover(Case):
    def test_threads_share_a_client_while_leaders_are_killed(self):
        stop, holder = threading.Event(), threading.Lock()
        self.addCleanup(stop.set)
        counts, tokens, watched = [], [], []
        events = client.watch("f/")

        def add():
            while not stop.is_set():
                counts.append(client.txn(op.add("f/a"), op.add("f/b")).results[0].count)

        def contend():
            while not stop.is_set():
                with client.lock("mutex", ttl=LONG) as lock:
                    self.assertTrue(holder.acquire(blocking=False), "two holders")
                    client.put("guarded", str(int(client.get("guarded").value) + 1), fence=lock)
                    tokens.append(lock.token)
                    holder.release()

        def watch():
            for event in itertools.takewhile(lambda event: event.key != "f/end", events):
                watched.append((event.key, int(event.entry.value)))

        def wait_for_progress():
            goals = [(done, len(done) + more) for done, more in
                     ((counts, 20), (tokens, 2), (watched, 20))]
            wait_until("progress", lambda: any(task.done() for task in (*workers, watcher))
                       or all(len(done) >= goal for done, goal in goals))

        client.put("guarded", "0")
        watcher = background(watch)
        workers = [background(task) for task in [add] * 8 + [contend] * 3]
        # Each node leads and is killed once, so every connection breaks, also that of the watch.
        for node in cluster.nodes:
            wait_until("the leadership transfer", lambda: httpx.post(
                f"http://{cluster.http[node]}/v1/cluster/leader", json={"to": f"n{node}"},
                timeout=TIMEOUT_SECONDS,
            ) and admin("GET", "/v1/cluster").json()["leader"] == f"n{node}")
            wait_for_progress()
            cluster.kill(node)
            wait_for_progress()
            cluster.start(node)
        stop.set()
        for worker in workers:
            worker.result(TIMEOUT_SECONDS)
        client.put("f/end", "")
        watcher.result(TIMEOUT_SECONDS)

        expected = range(1, len(counts) + 1)
        self.assertEqual(sorted(counts), list(expected))
        self.assertEqual(watched, [(key, count) for count in expected for key in ("f/a", "f/b")])
        self.assertEqual(tokens, sorted(set(tokens)))
        self.assertEqual(int(client.get("guarded").value), len(tokens))


if __name__ == "__main__":
    # Exiting kills the nodes.
    for number in signal.SIGHUP, signal.SIGTERM:
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    with Sandbox("python", None) as sandbox:
        cluster = Cluster(sandbox, "hearth")
        with hearth.Client(cluster.http, timeout=TIMEOUT_SECONDS, attempt_timeout=30) as client:
            ensure(unittest.main(exit=False).result.wasSuccessful(), "a test failed")
        sandbox.passed("the package's tests")
