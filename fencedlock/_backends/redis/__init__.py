"""Locks on Redis or Valkey: one server, Sentinel, Cluster, or a quorum of servers."""
