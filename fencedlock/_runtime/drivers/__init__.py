"""How a thread or a task carries out claims and holds. It does not know the heartbeat."""
