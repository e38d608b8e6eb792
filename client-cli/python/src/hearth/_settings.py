"""The CLI's connection settings. In order of precedence: arguments, variables, the context."""

import base64
import contextlib
import difflib
import ipaddress
import os
import re
import ssl
import tomllib

import httpx

from ._types import Json, present

# The nodes of `hearthd dev`.
DEFAULT_ENDPOINTS = "127.0.0.1:8080,127.0.0.1:8081,127.0.0.1:8082"
SECRET_BYTES_MAX = 4096
TOKEN, PASSWORD = {"token", "token_file"}, {"password", "password_file"}
CLUSTER = {"endpoints", "context", "ca", "cert", "key"}
UNIT_SECONDS = {"ns|nsec|nanos": 1e-9, "[uµ]s|usec": 1e-6, "ms|msec|millis": 1e-3,
                "s|secs?|seconds?": 1, "m|mins?|minutes?": 60, "h|hrs?|hours?": 3600,
                "d|days?": 86400, "w|wks?|weeks?": 604800, "months?": 2630016,
                "y|yrs?|years?": 31557600}


def resolve(arguments: Json) -> Json:
    """Completes the arguments of `Client`, which rank like the CLI's flags."""
    given = arguments.keys()
    if not given & {"endpoints", "context"}:
        _check_selection()
    names = CLUSTER | TOKEN | PASSWORD | {"user"}
    if "context" in given:
        names -= CLUSTER
    if given & {*TOKEN, "user", "password_file", "context"}:
        names -= TOKEN
    if given & TOKEN or "context" in given and "user" not in given:
        names -= {"user", *PASSWORD}
    if given & PASSWORD or ":" in arguments.get("user", ""):
        names -= PASSWORD
    settings = present(**{name: _variable(name.upper()) or None for name in names})
    settings |= arguments
    # Explicit endpoints must not receive the token of the current context.
    if "endpoints" in settings and "context" not in settings:
        return settings
    names = {"endpoints", "ca"}
    if not settings.keys() & {*TOKEN, "cert", "key"}:
        names |= {"cert", "key"}
        if "user" not in settings:
            names |= {"token_file", "user", "password_file"}
    context = _context(settings.get("context"))
    return {name: context[name] for name in names & context.keys()} | settings


def _variable(name: str) -> str | None:
    """An environment file with CRLF line ends leaves a carriage return in each value."""
    value = os.getenv(f"HEARTH_{name}")
    return value and value.removesuffix("\r")


def _check_selection() -> None:
    """Rejects variables that would send requests to an unintended cluster."""
    names = "ENDPOINTS", "CONTEXT"
    values = [_variable(name) for name in names]
    if all(values):
        raise ValueError("HEARTH_ENDPOINTS and HEARTH_CONTEXT are both set: unset one")
    if any(values):
        return
    if "" in values:
        raise ValueError(f"HEARTH_{names[values.index('')]} is empty: set a value, or unset it")
    for variable in os.environ:
        prefix, _, name = variable.upper().partition("_")
        if prefix == "HEARTH" and (similar := difflib.get_close_matches(name, names, cutoff=0.85)):
            raise ValueError(f"unknown variable {variable}: rename it to HEARTH_{similar[0]}")


def _context(name: str | None) -> Json:
    directory = os.getenv("XDG_CONFIG_HOME", "")
    if not os.path.isabs(directory):
        directory = os.path.expanduser("~/.config")
    path, contexts = os.path.join(directory, "hearth", "contexts.toml"), {}
    if os.path.exists(path):
        try:
            with open(path, "rb") as file:
                contexts = tomllib.loads(_decode(file.read()))
        except (OSError, ValueError) as error:
            raise ValueError(f"cannot read {path}: {error}") from error
    if name is None and (name := contexts.get("current")) is None:
        return {"endpoints": DEFAULT_ENDPOINTS}
    if name not in contexts.get("context", {}):
        raise ValueError(f"context {name!r} not found in {path}: see `hearth context list`")
    return dict(contexts["context"][name])


def urls(settings: Json) -> list[str]:
    endpoints = settings.get("endpoints", [])
    if isinstance(endpoints, str):
        endpoints = endpoints.split(",")
    hosts = [endpoint.strip().rstrip("/") for endpoint in endpoints if endpoint.strip()]
    if not hosts:
        raise ValueError("the list of endpoints is empty")
    if any("@" in host for host in hosts):
        raise ValueError("an endpoint must not contain credentials: pass the user separately")
    return [_check_url(host) if "://" in host else _add_scheme(host, settings) for host in hosts]


def _add_scheme(host: str, settings: Json) -> str:
    if settings.get("ca") or settings.get("cert"):
        return _check_url(f"https://{host}")
    url = _check_url(f"http://{host}")
    if any(map(settings.get, {*TOKEN, "user"})) and not is_loopback(httpx.URL(url).host):
        raise ValueError(f"the token or password would be sent to {host} unencrypted: "
                         f"use https://{host}, or http://{host} if the cluster has no TLS")
    return url


def is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _check_url(text: str) -> str:
    with contextlib.suppress(httpx.InvalidURL, ValueError):
        url = httpx.URL(text)
        # The resolver encodes the name in this way, which fails for an empty or overlong label.
        is_name = re.fullmatch(rb"[\w.-]+", url.raw_host.decode().encode("idna"))
        if (url.scheme in ("http", "https") and (":" in url.host or is_name)
                and (url.port is None or 0 < url.port < 65536) and not re.search("[?#]", text)):
            return text
    raise ValueError(f"invalid endpoint {text!r}: use HOST:PORT or https://HOST:PORT")


def headers(settings: Json) -> dict[str, str]:
    # W3C Trace Context requires that an invalid value is ignored.
    trace = re.fullmatch(r"[!-~]+", os.getenv("TRACEPARENT", "").strip())
    return present(Authorization=_authorization(settings), traceparent=trace and trace[0])


def _authorization(settings: Json) -> str | None:
    if user := settings.get("user"):
        if any(map(settings.get, TOKEN)):
            raise ValueError("both a user and a token are set: pass one of them as an argument")
        if ":" not in user:
            if (password := _secret(settings, "password")) is None:
                raise ValueError("the user has no password: set HEARTH_PASSWORD_FILE")
            user += f":{password}"
        elif "password_file" in settings:
            raise ValueError("NAME:PASSWORD cannot be used with a password file: pass only NAME")
        return f"Basic {base64.b64encode(user.encode()).decode()}"
    if "password_file" in settings:
        raise ValueError("a password file requires a user: set HEARTH_USER")
    token = (_secret(settings, "token") or "").strip()
    # The HTTP library's own error would quote the token.
    if not re.fullmatch(r"[!-~]*", token):
        raise ValueError("the token must consist of visible ASCII characters: check its source")
    return f"Bearer {token}" if token else None


def _secret(settings: Json, kind: str) -> str | None:
    if settings.get(kind) or (path := settings.get(f"{kind}_file")) is None:
        return settings.get(kind)
    try:
        with open(os.path.expanduser(path), "rb") as file:
            secret = file.read(SECRET_BYTES_MAX + 1)
    except OSError as error:
        # The path is not shown, because it may be the secret itself.
        raise ValueError(f"cannot read the {kind} file: {error.strerror}. "
                         f"Check HEARTH_{kind.upper()}_FILE") from None
    try:
        text = _decode(secret) if len(secret) <= SECRET_BYTES_MAX else ""
    except ValueError as error:
        raise ValueError(f"cannot read {kind} file {path}: {error}") from None
    if not text.strip():
        raise ValueError(f"{kind} file {path} is empty, or larger than {SECRET_BYTES_MAX} bytes")
    return text.rstrip("\r\n")


def _decode(data: bytes) -> str:
    try:
        return data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
    # Raised here, because the original error holds the file, which may be a secret.
    raise ValueError(f"line {line} is not valid UTF-8. Save the file as UTF-8, or convert it from "
                     "its encoding, as in `iconv -f UTF-16 -t UTF-8 FILE > NEW_FILE`")


def tls(settings: Json) -> ssl.SSLContext:
    ca, cert, key = (os.path.expanduser(settings.get(name) or "") or None
                     for name in ("ca", "cert", "key"))
    try:
        context = ssl.create_default_context(cafile=ca)
    except OSError as error:
        raise ValueError(f"cannot load the CA file {ca}: {error}. Check HEARTH_CA") from error
    if cert and key:
        try:
            context.load_cert_chain(cert, key)
        except OSError as error:
            raise ValueError(f"cannot load the certificate {cert} or its key: {error}. "
                             "Check HEARTH_CERT and HEARTH_KEY") from error
    elif cert or key:
        raise ValueError("a client certificate needs two files: set HEARTH_CERT and HEARTH_KEY")
    return context


def timeout() -> float:
    text = os.getenv("HEARTH_TIMEOUT", "").strip() or "30"
    rest, seconds = f"{text}s" if text.isdecimal() else text, 0.0
    for unit, factor in UNIT_SECONDS.items():
        term = re.compile(rf"(\d+(?:\.\d+)?)\s*(?:{unit})(?![a-z])")
        seconds += factor * sum(map(float, term.findall(rest)))
        rest = term.sub("", rest)
    if rest.strip() or not seconds:
        raise ValueError(f"invalid HEARTH_TIMEOUT {text!r}: use a duration such as 500ms or 1m30s")
    return seconds


def fence() -> str | None:
    text = _variable("FENCE") or None
    if text and not re.fullmatch(r"[!-~]+/[0-9]+", text):
        raise ValueError(f"invalid HEARTH_FENCE {text!r}: use LOCK/TOKEN, such as jobs/17")
    return text
