"""Fault injection: runs clients on real servers under faults, and checks the recorded history."""
