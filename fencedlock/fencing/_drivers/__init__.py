"""Adapters that run the statements of a SQL fence through one database driver or framework.

``base.py`` defines the interface. Each of the other modules implements it for one database or
framework.
"""
