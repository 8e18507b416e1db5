"""Writes the bytes of an id as short text.

Redis stores a hash compactly only if none of its fields and values has more than 64 bytes. A claim
id would be too long for that in hexadecimal.
"""

from binascii import a2b_base64, b2a_base64

CHARACTER = "[0-9A-Za-z~@]"
"""A pattern for one character of the text. It excludes the separators of ids, which are _-/.,"""

_TO_OURS = bytes.maketrans(b"+/", b"~@")
_FROM_OURS = bytes.maketrans(b"~@", b"+/")


def text_of(raw: bytes) -> str:
    """Return the bytes in Base64 without padding, with ``~`` and ``@`` for ``+`` and ``/``."""
    return b2a_base64(raw).translate(_TO_OURS, b"=\n").decode()


def bytes_of(text: str) -> bytes:
    """Undo :func:`text_of`."""
    return a2b_base64(text.encode().translate(_FROM_OURS) + b"==")
