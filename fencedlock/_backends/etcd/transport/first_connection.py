"""Finds out what is wrong with the address of a client that has never reached etcd.

gRPC has one status code for all failures to connect, so this module examines their text.
"""

import re

_UNKNOWN_NAME = re.compile("errors resolving|DNS resolution failed")

NOT_CONNECTED = "failed to connect to all addresses"
"""Begins the text of a call that was not sent. The rest says why, and may describe a timeout."""

NO_ROUTE = "http2 header with status: 404"
"""Is in the text of a call that a proxy has not forwarded. etcd itself always responds with 200."""

_ADVICE = {
    "(?i)refused|No route to host|unreachable": "check the address, and that etcd is running",
    "HTTP/2|http1|ALPN": (
        "the server at this port is not etcd: check the port (for Redis, use redis://)"
    ),
    "WRONG_VERSION_NUMBER": "this port does not use TLS: use etcd://, or the server's TLS port",
    "CERTIFICATE_VERIFY_FAILED|(?i:verification)|not in peer certificate": (
        "its certificate is not trusted: pass the CA certificate with ca=, and connect to a host "
        "name that the server's certificate lists"
    ),
}
"""The advice by a pattern in the text. The first pattern that is found counts."""

_HOST_NAME = re.compile(r"Peer name \S+")
"""Matches where the text of a failed connection quotes the host, which users choose."""

_HUNG_UP = re.compile("Socket closed|reset by peer|Broken pipe|End of TCP stream")


def advice_for(details: str, *, uses_tls: bool) -> str:
    """Return what to check after this error of gRPC, or nothing if etcd may only be slow."""
    if _UNKNOWN_NAME.search(details):
        return "check the host name"
    if NO_ROUTE in details:
        return "this is a web server or a proxy without a route to etcd: check the address"
    if NOT_CONNECTED not in details:
        return ""
    for pattern, advice in _ADVICE.items():
        if re.search(pattern, _HOST_NAME.sub("", details)):
            return advice
    if not _HUNG_UP.search(details):
        return ""
    tls = (
        "if this port does not use TLS, use etcd://; if it requires a client certificate, add "
        "cert= and key="
        if uses_tls
        else "if this port uses TLS, use etcds://"
    )
    return f"{tls}; otherwise check that etcd listens on this port"
