"""Benchmarks that compare fencedlock with other lock libraries and with raw sockets.

All are measured in the same run, because absolute times mean little on a shared machine.
"""
