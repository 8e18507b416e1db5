"""Measures the tests, chooses their levels, and checks the choice with planted faults."""
