"""Who is calling: a thread, a task or the job of a pool. Nothing here knows a client."""
