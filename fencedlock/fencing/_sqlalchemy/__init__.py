"""What the fences need to know about SQLAlchemy's sessions and tables."""
