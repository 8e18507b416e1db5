"""The etcd backend, which uses leases, transactions and watches over gRPC."""
