"""Clocks, signals, threads and processes. Nothing here knows about locks."""
