"""Templates for the transactions that are too frequent to be built by protobuf each time.

The layout of a message depends only on the sizes of its values. A *template* is a serialized
message with blanks for those values, so filling it gives the same bytes as building the message.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from operator import itemgetter
from typing import NamedTuple

from fencedlock._backends.etcd.transport.message_types import Message
from fencedlock._backends.etcd.transport.messages import messages


class Serialized(bytes):
    """A serialized request, which can be sent like a message."""

    __slots__ = ()
    SerializeToString = bytes.__bytes__


def serialize(
    build: Callable[..., Message], texts: Sequence[bytes], numbers: Sequence[int]
) -> Serialized:
    """Return ``build(*texts, *numbers)``, serialized through a template.

    ``build`` may copy and concatenate its values, and test whether one is empty or 0. It must not
    compute with them, and no number may be negative.
    """
    values = [*texts, *map(_encoded, numbers)]
    pattern, in_order = _template(build, len(texts), *map(len, values))
    return Serialized(pattern % in_order(values))


def nested(transactions: Iterable[Message]) -> Serialized:
    """Return the transaction that runs these. Protobuf merges messages that follow each other."""
    parts = [serialize(_nesting, (each.SerializeToString(),), ()) for each in transactions]
    return Serialized(b"".join(parts))


def _nesting(transaction: bytes) -> Message:
    return messages().NestingRequest(success=[messages().NestingOp(request_txn=transaction)])


@lru_cache(256)  # The same leases and revisions are in many requests.
def _encoded(number: int) -> bytes:
    """Return a number as protobuf writes it after the field's tag. That is nothing for 0."""
    return bytes(messages().LeaseRevokeRequest(ID=number).SerializeToString()[1:])


class _Template(NamedTuple):
    pattern: bytes
    in_order: Callable[[list[bytes]], object]
    """Selects the value for each blank."""


@lru_cache(1024)
def _template(build: Callable[..., Message], texts: int, *sizes: int) -> _Template:
    """Find the blanks by comparing two samples, in which each value repeats a digit of its own.

    Protobuf writes a number with one digit of base 128 in each byte.
    """

    def sample(first_digit: int) -> bytes:
        digits = list(enumerate(sizes, first_digit))
        words = [bytes([digit]) * size for digit, size in digits[:texts]]
        numbers = [digit * (128**size - 1) // 127 for digit, size in digits[texts:]]
        return bytes(build(*words, *numbers).SerializeToString())

    one, other = sample(1), sample(65)
    parts = []
    order = []
    position = 0
    while position < len(one):
        if one[position] == other[position]:
            parts.append(one[position : position + 1].replace(b"%", b"%%"))
            position += 1
        else:
            index = one[position] % 128 - 1
            parts.append(b"%b")
            order.append(index)
            position += sizes[index]
    return _Template(b"".join(parts), itemgetter(*order))
