"""Benchmarks that compare fencedlock with other locks, or with another checkout of itself.

The locks are measured in the same run, because absolute times mean little on a shared machine.
"""
