"""Headless Chromium, controlled over a socket with the DevTools protocol."""

import itertools
import json
import os
import socket
import subprocess
import tempfile
import time
import urllib.parse

from etcd_scenarios.sandbox import TIMEOUT_SECONDS, ensure, kill

# Returns the visible, enabled button or link with exactly this text.
FIND = """text => [...document.querySelectorAll('button, a')].findLast(element =>
  element.textContent === text && element.checkVisibility() &&
  !element.matches(':disabled, [inert] *'))"""
KEY_CODES = {"Enter": 13, "Escape": 27, "Tab": 9, "/": 191, "ArrowDown": 40}


class Browser:
    """Resolves *.example to the sandbox's address."""

    def __init__(self, sandbox):
        self.socket, child = socket.socketpair()
        self.socket.settimeout(TIMEOUT_SECONDS)
        self.buffer, self.ids, self.pages = b"", itertools.count(1), {}
        self.rebinding_address = sandbox.address()
        rules = f"MAP rebound.example {self.rebinding_address}, MAP *.example {sandbox.host}"
        # Child processes may still write here while it is being removed.
        directory = sandbox.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True))
        command = [
            os.environ["CHROMIUM"], "--headless", "--disable-gpu", "--no-first-run",
            "--no-proxy-server", "--disable-background-networking", "--remote-debugging-pipe",
            f"--user-data-dir={directory}/profile", f"--host-resolver-rules={rules}", "about:blank",
        ]
        if os.getuid() == 0 or os.environ.get("CI") == "true":
            # Chromium's sandbox works neither as root nor on runners that restrict user namespaces.
            command.append("--no-sandbox")
        # Chromium reads from file descriptor 3 and writes to 4.
        redirect = f'exec "$@" 3<&{child.fileno()} 4>&{child.fileno()}'
        with child, open(sandbox.directory / "chromium.log", "wb") as log:
            process = subprocess.Popen(
                ["bash", "-c", redirect, "browser", *command], pass_fds=[child.fileno()],
                stdout=log, stderr=log, env=os.environ | {"TMPDIR": directory},
                start_new_session=True,
            )
        sandbox.callback(kill, process)

    def send(self, method, session=None, /, **params):
        message = {"id": next(self.ids), "method": method, "params": params}
        message |= {"sessionId": session} if session else {}
        self.socket.sendall(json.dumps(message).encode() + b"\0")
        return message["id"]

    def call(self, method, session=None, /, **params):
        """Returns the result of a DevTools call, and handles the events that precede it."""
        call_id = self.send(method, session, **params)
        while True:
            while b"\0" not in self.buffer:
                received = self.socket.recv(1 << 20)
                ensure(received, "the browser exited")
                self.buffer += received
            text, self.buffer = self.buffer.split(b"\0", 1)
            message = json.loads(text)
            if message.get("id") == call_id:
                ensure("result" in message, f"{method}: {message}")
                return message["result"]
            if "method" in message and message.get("sessionId") in self.pages:
                self.pages[message["sessionId"]].handle(message["method"], message["params"])

    def open(self, url):
        page = Page(self)
        page.load(url)
        return page

    def close_pages(self):
        for page in list(self.pages.values()):
            page.close()


class Page:
    """A page in its own window, so that it counts as visible."""

    def __init__(self, browser):
        self.browser = browser
        self.target = browser.call("Target.createTarget", url="about:blank", newWindow=True)
        attached = browser.call("Target.attachToTarget", flatten=True, **self.target)
        self.session = attached["sessionId"]
        browser.pages[self.session] = self
        # The responses to the expected dialogs: a boolean, or the text for a prompt.
        self.replies = []
        self.requests, self.paused, self.errors = [], [], []
        self.urls, self.failed_requests = {}, []
        for domain in "Page", "Runtime", "Network":
            self.call(f"{domain}.enable")
        self.stop_intercepting()
        self.call("Emulation.setFocusEmulationEnabled", enabled=True)
        self.resize(1180, 720)

    def call(self, method, /, **params):
        return self.browser.call(method, self.session, **params)

    def handle(self, event, params):
        if event == "Page.javascriptDialogOpening":
            if not self.replies:
                self.errors.append(f"unexpected dialog: {params}")
            reply = self.replies.pop(0) if self.replies else False
            self.browser.send(
                "Page.handleJavaScriptDialog", self.session, accept=bool(reply),
                promptText=str(reply),
            )
        elif event == "Runtime.exceptionThrown":
            self.errors.append(params)
        elif event == "Network.requestWillBeSent":
            self.requests.append(params["request"])
            self.urls[params["requestId"]] = params["request"]["url"]
        elif event == "Network.loadingFinished":
            self.urls.pop(params["requestId"], None)
        elif event == "Network.loadingFailed":
            self.failed_requests.append(
                f"{self.urls.pop(params['requestId'], '?')} {params['errorText']}"
            )
        elif event == "Fetch.requestPaused":
            self.paused.append(params)

    def close(self):
        ensure(not self.errors, f"the page had errors: {self.errors}")
        self.browser.call("Target.closeTarget", **self.target)
        del self.browser.pages[self.session]

    def load(self, url):
        self.call("Page.navigate", url=url)
        self.wait("() => document.readyState === 'complete' && location.href !== 'about:blank'")

    def resize(self, width, height):
        self.call(
            "Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1,
            mobile=False,
        )

    def run(self, function, *arguments):
        response = self.call(
            "Runtime.evaluate", expression=f"({function})(...{json.dumps(arguments)})",
            awaitPromise=True, returnByValue=True, userGesture=True,
        )
        ensure("exceptionDetails" not in response, f"{function}: {response}")
        return response["result"].get("value")

    def until(self, description, condition):
        """Waits for a condition while handling events. A failure describes the page."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not condition():
            text = self.text()
            ensure(
                time.monotonic() < deadline and not self.errors,
                f"gave up waiting for {description}: {self.errors}\n"
                f"last failed requests: {self.failed_requests[-10:]}\n"
                f"unfinished requests: {list(self.urls.values())[-10:]}\n{text[:2000]}",
            )
            time.sleep(0.03)

    def wait(self, function, *arguments):
        self.until(f"{function} {arguments}", lambda: self.run(function, *arguments))

    def text(self, selector="body"):
        return self.run("selector => document.querySelector(selector)?.innerText ?? ''", selector)

    def shows(self, text, selector="body"):
        self.until(f"{text!r} in {selector}", lambda: text in self.text(selector))

    def offers(self, label):
        return self.run(f"text => Boolean(({FIND})(text))", label)

    def click(self, label, reply=None):
        """Clicks a button or link. With `reply`, the click must open a dialog."""
        action = f"text => {{ const found = ({FIND})(text); found?.click(); return !!found; }}"
        self.with_dialog(reply, lambda: self.wait(action, label))

    def with_dialog(self, reply, action):
        self.replies = [] if reply is None else [reply]
        action()
        self.until("a dialog", lambda: not self.replies)

    def type(self, selector, text, replace=False):
        """Types at the end of a field, or over its contents."""
        self.wait(
            """(selector, replace) => {
              const field = document.querySelector(selector);
              field?.focus();
              field?.setSelectionRange(replace ? 0 : field.value.length, field.value.length);
              return document.activeElement === field;
            }""",
            selector, replace,
        )
        self.call("Input.insertText", text=text)

    def choose(self, selector, value):
        self.run(
            """(selector, value) => Object.assign(document.querySelector(selector), { value })
              .dispatchEvent(new Event('input', { bubbles: true }))""",
            selector, value,
        )

    def press(self, key, ctrl=False):
        event = {"key": key, "windowsVirtualKeyCode": KEY_CODES[key], "modifiers": 2 * ctrl}
        text = "\r" if key == "Enter" and not ctrl else ""
        self.call("Input.dispatchKeyEvent", type="keyDown", text=text, **event)
        self.call("Input.dispatchKeyEvent", type="keyUp", **event)

    def upload(self, path):
        field = self.call("Runtime.evaluate", expression="document.querySelector('[type=file]')")
        self.call("DOM.setFileInputFiles", files=[str(path)], objectId=field["result"]["objectId"])

    def intercept(self, pattern, stage):
        """Pauses the requests with this URL pattern at the stage "Request" or "Response"."""
        self.call("Fetch.enable", patterns=[{"urlPattern": pattern, "requestStage": stage}])

    def stop_intercepting(self):
        # Interception stays enabled, because a page may not notice at once that it is turned on.
        self.intercept("none:*", "Request")
        while self.paused:
            self.call("Fetch.continueRequest", requestId=self.paused.pop()["requestId"])

    def next_paused(self):
        self.until("an intercepted request", lambda: self.paused)
        return self.paused.pop(0)

    # The rest is specific to the console.

    def go(self, view, **parameters):
        self.run("hash => { location.hash = hash }", f"{view}?{urllib.parse.urlencode(parameters)}")

    def open_key(self, key):
        self.run("() => document.querySelector('.editor')?.classList.add('old')")
        self.go("keys", key=key)
        self.wait("() => !!document.querySelector('.editor:not(.old) textarea')")

    def value(self):
        return self.run("() => document.querySelector('textarea')?.value")

    def says(self, text):
        self.shows(text, "[role=status]")

    def save(self, outcome="Saved"):
        self.click("Save…")
        self.click("Write this")
        self.says(outcome)
