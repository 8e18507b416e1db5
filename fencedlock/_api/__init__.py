"""The public classes and functions for threads. Users import them from ``fencedlock``."""
