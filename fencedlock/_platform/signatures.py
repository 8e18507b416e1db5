"""Reads the parameters of other people's functions."""

import inspect
from annotationlib import Format
from collections.abc import Callable


def signature_of(function: Callable[..., object]) -> inspect.Signature:
    """Return the signature of a callable, even if its annotations can't be evaluated.

    An annotation may name a class that is defined later, or that only type checkers import.
    """
    return inspect.signature(function, annotation_format=Format.FORWARDREF)
