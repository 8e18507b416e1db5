"""The examples that need the etcd3 package. ``tox run -e etcd3`` runs these tests."""

from typing import Any

import pytest

from tests.backends.etcd.ready import ready_client
from tests.docs.pages import DOCS, named_block
from tests.support.etcd_servers import EtcdServer

pytestmark = pytest.mark.skipif(not DOCS.exists(), reason="the documentation is not here")


def test_the_fenced_transaction_writes(etcd_server: EtcdServer) -> None:
    code = named_block(DOCS / "fencing" / "other-stores.rst", "etcd3-transaction")
    example: dict[str, Any] = {}
    with ready_client(etcd_server) as etcd:
        etcd.put("config/version", "7")
        exec(code.replace("2379", str(etcd_server.port)), example)
        example["client"].close()
        example["etcd"].close()
        assert etcd.get("config/version")[0] == b"8"


def test_a_worker_with_both_locks_runs_only_if_the_old_lock_is_free(
    etcd_server: EtcdServer, capsys: pytest.CaptureFixture[str]
) -> None:
    code = named_block(DOCS / "howto" / "migrating.rst", "etcd3-both-locks")
    code = code.replace("2379", str(etcd_server.port)).replace("timeout=10", "timeout=0")

    def run_example() -> None:
        example: dict[str, Any] = {}
        try:
            exec(code, example)
        finally:
            example["client"].close()
            example["etcd"].close()

    with ready_client(etcd_server) as etcd:
        run_example()
        assert capsys.readouterr().out == "holding both locks: True\n"
        old_worker = etcd.lock("orders/42")
        assert old_worker.acquire(timeout=0)
        # With a current tenacity, etcd3 raises TypeError for a busy lock.
        with pytest.raises((TimeoutError, TypeError), match=r"another worker|delay_since_first"):
            run_example()
        assert capsys.readouterr().out == ""
        old_worker.release()
