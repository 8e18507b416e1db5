"""How many inputs Hypothesis generates for a test."""

import hypothesis


def examples(count: int) -> int:
    """Return ``count``, or a quarter of it with ``--hypothesis-profile=brief``."""
    return count * hypothesis.settings().max_examples // 100
