"""The job of cronjob.yaml. ``fencedlock run`` holds the lock for it."""

import os
import time

print("building the report:", os.environ["FENCEDLOCK_TOKEN"], flush=True)
time.sleep(600)  # stands for the real work
