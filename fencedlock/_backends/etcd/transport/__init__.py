"""A gRPC client for etcd, which knows nothing of locks. See :mod:`fencedlock._transport`."""
