"""Creates the etcd backend from an ``etcd://`` or ``etcds://`` URL, or from an etcd3 client."""

from __future__ import annotations

from importlib.util import find_spec
from pathlib import Path

from fencedlock._backends.etcd.settings import Settings
from fencedlock._backends.urls import Address
from fencedlock._errors import ConfigurationError

ETCD_PORT = 2379


_FILES = ("ca", "cert", "key")


def settings_of(address: Address) -> Settings:
    """Return the settings in an ``etcd://`` or ``etcds://`` URL.

    Examples are ``etcd://user:password@host:2379,host2:2379`` and
    ``etcds://host?ca=file&cert=file&key=file``. Raises ConfigurationError if they are invalid, and
    if the packages for etcd are not installed.
    """
    if not (find_spec("grpc") and find_spec("google") and find_spec("google.protobuf")):
        raise ConfigurationError("etcd needs grpcio and protobuf: pip install 'fencedlock[etcd]'")
    if not all(host.name for host in address.hosts):
        raise address.error(f"lacks a host: name each as host:{ETCD_PORT}, separated by commas")
    if address.path.strip("/"):
        raise address.error("has a path, and an etcd URL has none: keys begin with the namespace")
    if bool(address.user) != bool(address.password):
        raise address.error(
            "must name a user and a password, as etcd://user:password@host, or neither"
        )
    tls = address.scheme == "etcds"
    address.refuse_other_options(
        _FILES if tls else (), "etcds:// takes ca=, cert= and key=, a file each"
    )
    files = address.options
    if ("cert" in files) != ("key" in files):
        raise address.error("must have both cert= and key= for mutual TLS")
    for name, path in files.items():
        if not Path(path).is_file():
            raise address.error(f"has {name}= in its query, which names no file that can be seen")
    endpoints = tuple(str(host._replace(port=host.port or ETCD_PORT)) for host in address.hosts)
    return Settings(
        endpoints, tls, user=address.user or None, password=address.password or None, **files
    )
