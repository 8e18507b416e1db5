"""What a client records: its locks, its queues and the work that is due. It may use callers."""
