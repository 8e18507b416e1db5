"""The adapters for private names of gRPC, and how long a fork waits for gRPC's threads."""

from __future__ import annotations

import gc
import sys
import threading
from contextlib import nullcontext
from types import SimpleNamespace
from unittest import mock

import grpc
import pytest

from fencedlock._backends.etcd import grpc_process
from fencedlock._backends.etcd.connections import _endpoint_of
from tests.support.etcd_servers import EtcdServer


class TestInstalledGrpc:
    """If one of these tests fails, a release of gRPC has dropped a name, and a fallback is used."""

    def test_a_channel_reports_whether_it_is_connected(self, etcd_server: EtcdServer) -> None:
        with grpc.insecure_channel(
            etcd_server.endpoint, [("grpc.use_local_subchannel_pool", 1)]
        ) as channel:
            assert grpc_process.is_disconnected(channel)
            channel.unary_unary("/etcdserverpb.Maintenance/Status", None, None)(b"", timeout=30)
            assert not grpc_process.is_disconnected(channel)

    def test_the_condition_of_a_channel_is_replaced(self) -> None:
        with grpc.insecure_channel("127.0.0.1:1") as channel:
            grpc_process.make_interruptible(channel)
            members = gc.get_referents(*gc.get_referents(grpc_process._cython_channel(channel)))
        conditions = [type(each) for each in members if isinstance(each, threading.Condition)]
        assert conditions == [grpc_process._InterruptibleCondition]

    def test_the_mutex_of_the_observability_plugin_is_removed(self) -> None:
        grpc_process.load_grpc()
        assert isinstance(sys.modules["grpc._observability"]._plugin_lock, nullcontext)

    def test_the_lazy_modules_and_the_flag_for_gevent_exist(self) -> None:
        grpc_process.load_grpc()
        assert set(grpc_process._LAZY_MODULES) <= set(sys.modules)
        assert sys.modules["grpc._cython.cygrpc"].g_gevent_activated is False


class TestFallbacks:
    def test_a_channel_of_an_unknown_class_counts_as_connected(self) -> None:
        channel = object()
        grpc_process.make_interruptible(channel)
        assert not grpc_process.is_disconnected(channel)

    def test_grpc_is_loaded_without_its_private_modules(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        for name in ("grpc._observability", *grpc_process._LAZY_MODULES):
            monkeypatch.setitem(sys.modules, name, None)
        assert grpc_process.load_grpc() is grpc

    def test_gevent_is_initialized_without_the_flag(self, monkeypatch: pytest.MonkeyPatch) -> None:
        integration = mock.Mock()
        monkeypatch.setitem(sys.modules, "grpc._cython.cygrpc", None)
        monkeypatch.setitem(sys.modules, "grpc.experimental.gevent", integration)
        grpc_process._init_gevent()
        integration.init_gevent.assert_called_once_with()

    def test_an_etcd3_client_needs_no_private_url(self) -> None:
        assert _endpoint_of(SimpleNamespace(_url="h:2379")) == "h:2379"
        assert _endpoint_of(object()) == "etcd3's endpoint"
