"""The fencing example that needs the etcd3 package. ``tox run -e etcd3`` runs this test."""

from __future__ import annotations

from typing import Any

import pytest

from tests.backends.etcd.ready import ready_client
from tests.docs.pages import DOCS, named_block
from tests.support.etcd_servers import EtcdServer

pytestmark = pytest.mark.skipif(not DOCS.exists(), reason="the documentation is not here")


@pytest.mark.slow
def test_the_fenced_transaction_writes(etcd_server: EtcdServer) -> None:
    code = named_block(DOCS / "fencing" / "etcd.rst", "etcd3-transaction")
    example: dict[str, Any] = {}
    with ready_client(etcd_server) as etcd:
        etcd.put("config/version", "7")
        exec(code.replace("2379", str(etcd_server.port)), example)
        example["client"].close()
        example["etcd"].close()
        assert etcd.get("config/version")[0] == b"8"
