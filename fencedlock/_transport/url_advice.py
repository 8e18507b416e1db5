"""Says how to write a URL, for a string that was meant for another program.

The string itself is never quoted, because any part of it may be a password.
"""

import re

from fencedlock.errors import ConfigurationError

_REDIS = "redis://host:6379/0"
_SOCKET = "unix:///path/to.sock"
_SENTINEL = "redis+sentinel://h1:26379,h2:26379/service/0"
_CLUSTER = "redis+cluster://h1:6379,h2:6379"
_QUORUM = "redis+quorum://h1:6379,h2:6379,h3:6379/0"
_SEVERAL = f"{_CLUSTER} or {_QUORUM} (for a primary with replicas, name only the primary: {_REDIS})"
_ETCD = "etcd://h1:2379,h2:2379"
_POSTGRESQL = "postgresql://user@host:5432/database"
_ANY = f"{_REDIS}, {_ETCD} or {_POSTGRESQL}"

_BY_SCHEME = {
    "sentinel": _SENTINEL,
    "cluster": _CLUSTER,
    "quorum|redlock": _QUORUM,
    "unix|socket": _SOCKET,
    "postg|psql|pgsql|psycopg|asyncpg": _POSTGRESQL,
    "etcd|^https?$": _ETCD,
    "^embedded$": "embedded:///absolute/folder",
    "^django$": "django://alias",
    "^memory$": "memory://name",
}
"""The examples for the schemes that name a kind of server. The first pattern found counts."""

_BY_REDIS_ADDRESS = {
    r"[:= ]26379\b|servicename=": _SENTINEL,
    r"\bclustercfg\.": _CLUSTER,  # the configuration endpoint of ElastiCache and MemoryDB
    r":[0-9]+,(?![^,]*=)|[,;] ?\w+://": _SEVERAL,
    r"[:= ]63(79|80)\b": _REDIS,
}

_BY_ADDRESS = {
    r"^(unix:|/[^/]|[.~]+/)|\.sock(et)?\b": _SOCKET,
    r"^psql\b|[:= ]([56]432|6543)\b": _POSTGRESQL,
    r"^etcd|[:= ]2379\b": _ETCD,
    **_BY_REDIS_ADDRESS,
    r"postgres|\b(host|dbname)=": _POSTGRESQL,
    r"": _REDIS,
}
"""The examples for a string whose scheme is missing, or only names a transport."""

_PASSWORD = re.compile(r"(password=|pwd=| -a )[^\s,;&]*")
_TLS = re.compile(r"(rediss|valkeys|etcds|https)\b|\b(tls|ssl)(://|=true)|--(tls|cacert)\b")

_REMEDIES = {
    r"\A(?![\w+.-]*://)": "Remove what precedes the scheme, such as a command, NAME= or jdbc:",
    r":tcp://": "Its port is a URL, as in Kubernetes' NAME_PORT: use NAME_SERVICE_PORT",
    r"\A(?>.*?://)[^?]*://": "Write the scheme and the login once, with commas between the hosts",
    r"\s": "Remove the spaces and line breaks",
    r"": (
        "The port must be from 1 to 65535, and an IPv6 address needs brackets. Percent-encode "
        "special characters in the user name, password and options with "
        "urllib.parse.quote(text, safe='')"
    ),
}
"""What to do about an invalid string that has a scheme. The first pattern found counts."""


def invalid_url(text: str) -> ConfigurationError:
    """Return the error for a string that is not a valid URL."""
    if "://" not in text:
        return ConfigurationError(
            "the scheme is missing from the URL of the lock server: write it as "
            f"{example_for(text)}. A login goes before the host, as user:password@"
        )
    example = example_for(text) or _ANY
    remedy = _first_found(_REMEDIES, _without_login(text))
    return ConfigurationError(
        f"the URL of the lock server is not valid: write it as {example}. {remedy}"
    )


def wrong_separator(text: str) -> ConfigurationError:
    """Return the error for a URL in which a password may be outside its place."""
    return ConfigurationError(
        "the URL of the lock server seems to have a wrong separator: write it as "
        f"{example_for(text) or _ANY}, with the login as user:password@, and the options as "
        "?name=value&name=value. Percent-encode special characters within each part with "
        "urllib.parse.quote(text, safe='')"
    )


def example_for(text: str) -> str:
    """Return a URL for the kind of server that a string names, or "" if no backend fits."""
    text = _without_login(text)
    beginning, has_scheme, address = text.partition("://")
    scheme = re.split(r"[^\w+.-]", beginning)[-1]
    if not has_scheme:
        example = _first_found(_BY_ADDRESS, text)
    elif scheme in ("tcp", "tls", "ssl", "grpc"):
        example = _first_found(_BY_ADDRESS, address)
    else:
        example = _first_found(_BY_SCHEME, scheme)
    if not example and re.search("redis|valkey", scheme):
        example = _first_found(_BY_REDIS_ADDRESS, address) or _REDIS
    return re.sub(r"\b(redis|etcd)\b", r"\1s", example) if _TLS.search(text) else example


def _without_login(text: str) -> str:
    """Return the string in lowercase and without its login, which must not decide the advice."""
    text = _PASSWORD.sub(r"\1", text.lower())
    before, has_login, after = text.partition("@")
    if not has_login:
        return text
    beginning, has_scheme, _ = before.partition("://")
    return f"{beginning}://{after}" if has_scheme else after


def _first_found(table: dict[str, str], text: str) -> str:
    return next((value for pattern, value in table.items() if re.search(pattern, text)), "")
