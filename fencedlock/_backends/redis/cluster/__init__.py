"""A backend on a Redis Cluster. Each lock is stored on the master that serves its hash slot."""
