"""Adapters that run the statements of a SQL fence through one database driver or framework.

``base.py`` defines the interface, ``runner.py`` runs a fence's statements on it, and ``guards.py``
follows a checked transaction until it ends. Each other module serves one database or framework.
"""
