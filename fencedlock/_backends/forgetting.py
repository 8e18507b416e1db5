"""What Redis and PostgreSQL both say of a server that has forgotten a held lock."""

from fencedlock._platform.log import logger


def log_reclaim(name: str) -> None:
    """Log that a hold was restored. A break or a rival may have been forgotten too."""
    text = "lock %r was reclaimed: the lock server had forgotten it in a restart or a failover"
    logger.warning(text, name)
