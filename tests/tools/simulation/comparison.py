"""Records the steps of a simulated server that differ from its model in ``tests/tools/models``."""

from collections import Counter

MAX_IMPOSSIBLE = 20


class Comparison:
    """The steps of one server, compared with the model."""

    def __init__(self) -> None:
        self.impossible: list[str] = []
        """A text for each step that the model can't make."""
        self.steps = Counter[str]()
        """The number of steps by kind and answer."""

    def note(self, step: str, impossible: str) -> None:
        """Record a step. The text is empty if the model can make it."""
        self.steps[step] += 1
        if impossible and len(self.impossible) < MAX_IMPOSSIBLE:
            self.impossible.append(impossible)
