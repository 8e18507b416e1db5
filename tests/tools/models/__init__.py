"""Models of the protocols, and an exhaustive search of them. See ``docs/model/index.rst``."""
