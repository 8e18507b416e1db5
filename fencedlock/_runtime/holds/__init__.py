"""The life of a hold, up to its release or loss. It changes a client's state, and ends no claim."""
