"""The drop-ins for the locks of redis-py and python-redis-lock."""
