"""The rules of a lock: responses, leases, claims and holds, without I/O.

Only ``passwords.py`` starts a thread or reads the clock.
"""
