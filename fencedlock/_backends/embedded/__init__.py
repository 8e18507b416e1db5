"""The ``embedded://`` backend: the Redis backend, on a server that the library starts itself."""
