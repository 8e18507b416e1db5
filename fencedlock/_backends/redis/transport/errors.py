"""Classifies the errors of a Redis server and of the connection to it.

One table maps each error code to its meaning. redis-py strips the code from the errors that it
knows, so this module examines the class of an error as well as its text. For an error inside a
script, servers before 7.0 put the code in the middle of a sentence.
"""

import re
import ssl
from enum import Enum, auto
from functools import partial
from typing import NamedTuple


class Meaning(Enum):
    """What an error means for the caller."""

    TRANSIENT = auto()
    """The server is temporarily unavailable. The request is retried within the caller's timeout."""
    MOVED_AWAY = auto()
    """Like TRANSIENT, but the server is no longer the master.

    All connections are closed, so that the host name is resolved again.
    """
    MISCONFIGURED = auto()
    """The error persists until somebody changes a setting or a permission."""
    REFUSED = auto()
    """Any other error of the server."""


class Explanation(NamedTuple):
    """What an error means, and what to tell the user about it."""

    meaning: Meaning
    advice: str = ""
    """The text to show before the server's own message. Empty if there is no advice."""
    code: str = ""
    """The error code to show with the server's message. Empty if that message contains it."""


_transient = partial(Explanation, Meaning.TRANSIENT)
_misconfigured = partial(Explanation, Meaning.MISCONFIGURED)

CLUSTER_ADVICE = (
    "it is a node of a Redis Cluster: use redis+cluster:// (with TLS, rediss+cluster://), or pass "
    "a RedisCluster"
)

SENTINEL_ADVICE = (
    "it is a sentinel, which stores no locks: use redis+sentinel://host:26379/service/0 (with TLS, "
    "rediss+sentinel://), or pass sentinel.master_for(service)"
)

_WRONG_KIND: dict[str, str] = {
    "cluster support disabled": "it is not a node of a Redis Cluster: use redis://",
    "unknown command .CLUSTER.": (
        "it is not a node of a Redis Cluster: use redis://, or for a sentinel redis+sentinel://"
    ),
    "unknown command .SENTINEL.": (
        "it is not a sentinel: check the port (sentinels usually use 26379), or use redis://"
    ),
    "unknown command .SELECT.": "if it is a sentinel, use redis+sentinel://",
}
"""The advice for a server of another kind than the URL says, by a pattern in its error."""

_BY_CODE: dict[str, Explanation] = {
    "LOADING": _transient("it is loading its data"),
    "BUSY": _transient("it is busy running a script"),
    "MASTERDOWN": _transient("it is a replica that has lost the connection to its master"),
    "CLUSTERDOWN": _transient(
        "its cluster is down, because a slot has no working master or this node can't reach a "
        "majority of the masters: run redis-cli --cluster check"
    ),
    "TRYAGAIN": _transient("its cluster is migrating the keys"),
    "NOREPLICAS": _transient("it has fewer replicas than min-replicas-to-write requires"),
    "MISCONF": _transient("it can't write to its disk: check its log and its free space"),
    "OOM": Explanation(
        Meaning.REFUSED, "its memory is full: raise maxmemory, or delete other data"
    ),
    "READONLY": Explanation(
        Meaning.MOVED_AWAY,
        "it is a replica: check that the address points to the current master",
    ),
    "UNBLOCKED": Explanation(
        Meaning.MOVED_AWAY, "it became a replica while it waited for its own replicas"
    ),
    "MOVED": _misconfigured(CLUSTER_ADVICE),
    "ASK": _misconfigured(CLUSTER_ADVICE),
    "CROSSSLOT": _misconfigured(CLUSTER_ADVICE),
    "SELECT": _misconfigured(
        (
            "it has no database with this number: use database 0 (for a Redis Cluster, use a "
            "redis+cluster:// URL)"
        ),
    ),
    "NOAUTH": _misconfigured("it requires a password. Add one to the URL or the client"),
    "WRONGPASS": _misconfigured("check the user name and the password"),
    "NOPERM": _misconfigured(
        "the user lacks permissions: run the ACL SETUSER command from 'Permissions (ACL)' in "
        "fencedlock's Redis deployment guide",
    ),
    "DENIED": _misconfigured("it is in protected mode: set a password, or bind it to an address"),
}

_BY_CLASS: dict[str, str] = {
    "BusyLoadingError": "LOADING",
    "MasterDownError": "MASTERDOWN",
    "ClusterDownError": "CLUSTERDOWN",
    "TryAgainError": "TRYAGAIN",
    "ReadOnlyError": "READONLY",
    "MovedError": "MOVED",
    "AskError": "ASK",
    "ClusterCrossSlotError": "CROSSSLOT",
    "AuthenticationError": "WRONGPASS",
    "AuthenticationWrongNumberOfArgsError": "WRONGPASS",
    "AuthorizationError": "NOPERM",
    "NoPermissionError": "NOPERM",
}
"""Error codes by exception class, for the errors whose code redis-py and valkey-py strip."""

_BY_WORDS: dict[str, str] = {
    "in protected mode": "DENIED",  # which also says "no password is set"
    "used memory > 'maxmemory'": "OOM",
    "unauthenticated": "NOAUTH",
    "Authentication required": "NOAUTH",
    "ACL failure in script": "NOPERM",  # Redis 8, Valkey 9
    "can't run this command": "NOPERM",
    "can't access at least one of the keys": "NOPERM",
    "SELECT is not allowed in cluster mode": "MOVED",
    "while the cluster is down": "CLUSTERDOWN",  # a script under cluster-allow-reads-when-down
    "access a non local key": "TRYAGAIN",  # a script that has emptied a key of a migrating slot
    "WAIT cannot be used with": "READONLY",
    "DB index is out of range": "SELECT",  # also a node of a Valkey cluster
    "no password is set": "WRONGPASS",
    "without any password configured": "WRONGPASS",
}
"""The codes of errors that have none in their text, by a phrase of it. The first match counts."""

_CODE = re.compile(r"(?:^|[ :]-)([A-Z][A-Z0-9]+)(?= )")
"""Matches a code at the start of a message, or after the prefix that servers before 7.0 add."""

_CHOSEN_TEXT = re.compile(
    r"(, with args beginning with| connecting to | reading from ).*|\bUser \S+", re.DOTALL
)
"""Matches where a message quotes what users choose: a lock's name, an address or a user's name."""

NO_TLS_ADVICE = "this port does not use TLS: use redis://, or the server's TLS port"

_NO_TLS = (
    "WRONG_VERSION_NUMBER",
    "RECORD_LAYER_FAILURE",
    "HTTP_REQUEST",
    "UNKNOWN_PROTOCOL",
    "PACKET_LENGTH_TOO_LONG",
)
_TLS_ALERT = re.compile(r"\\x15\\x03|Protocol Error: b'\\x15|Protocol Error: b'\\x16")


def meaning_of(error: Exception) -> Explanation:
    """Return what an error of the server means, and the advice to show with its message."""
    words = _CHOSEN_TEXT.sub("", str(error))
    if "max number of clients" in words:  # This error has no code, and needs no advice.
        return Explanation(Meaning.TRANSIENT)
    for pattern, advice in _WRONG_KIND.items():
        if re.search(pattern, words):
            return _misconfigured(advice)
    code = code_of(error)
    return _explain_code(code, words) if code else Explanation(Meaning.REFUSED)


def code_of(error: BaseException) -> str:
    """Return the code of a server's error, or an empty string if it is not one that we know."""
    words = _CHOSEN_TEXT.sub("", str(error))
    for phrase, code in _BY_WORDS.items():
        if phrase in words:
            return code
    for code in _CODE.findall(words):
        if code in _BY_CODE:
            return str(code)
    for cls in type(error).__mro__:
        if cls.__name__ in _BY_CLASS:
            return _BY_CLASS[cls.__name__]
    return ""


def format_in(error: Exception) -> str | None:
    """Return the lock's format if this is the error of lua/format.lua, and otherwise None."""
    found = re.match(r"LOCKFORMAT (\S+)", str(error))
    return found[1] if found else None


def _explain_code(code: str, words: str) -> Explanation:
    """Look up a code. The result includes the code, unless the message ``words`` has it."""
    return _BY_CODE[code]._replace(code="" if code in words else code)


def tls_fault(error: BaseException) -> str:
    """Describe the TLS problem behind an error, and what to do about it.

    Return an empty string if the error is not related to TLS.
    """
    for found in causes_of(error):
        if isinstance(found, ssl.SSLCertVerificationError):
            return (
                f"its certificate is not trusted: {found.verify_message or found}. Pass the CA "
                "certificate, as in rediss://host?ssl_ca_certs=ca.pem, and connect to a host name "
                "that the server's certificate lists"
            )
        if isinstance(found, ssl.SSLError) and not isinstance(
            found, (ssl.SSLEOFError, ssl.SSLZeroReturnError)
        ):
            reason = found.reason or ""
            if reason in _NO_TLS:
                return NO_TLS_ADVICE
            if reason:
                return f"TLS failed: {reason.replace('_', ' ').lower()}"
        if _TLS_ALERT.search(str(found)):
            return "this port uses TLS: use rediss://"
    return ""


def causes_of(error: BaseException) -> list[BaseException]:
    """Return the error and those that led to it. redis-py wraps the errors of sockets."""
    causes = [error]
    while len(causes) < 10 and (cause := causes[-1].__cause__ or causes[-1].__context__):
        causes.append(cause)
    return causes


def words_of(error: BaseException) -> str:
    """Return the message of the error, or the name of its class if it has none."""
    return str(error).strip() or type(error).__name__
