"""A backend on several independent Redis servers. A lock is held on a majority of them."""
