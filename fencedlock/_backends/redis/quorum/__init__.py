"""Several independent Redis servers as one lock server. A hold has the lock at most of them."""
