"""Integrations with other packages. Each module imports the package that it integrates with."""

__all__: list[str] = []
