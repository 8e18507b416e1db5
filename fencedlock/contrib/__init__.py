"""Locks for other packages, one module for each. Each imports its package."""

__all__: list[str] = []
