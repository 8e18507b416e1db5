"""The rules of a lock: responses, leases, claims and holds, without I/O or threads."""
