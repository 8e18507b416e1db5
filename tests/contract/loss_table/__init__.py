"""The parts of the table in ``tests/contract/test_no_silent_loss.py``."""
