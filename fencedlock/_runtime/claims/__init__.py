"""The life of a claim: it waits, and becomes a hold or is withdrawn. It knows no event loop."""
