"""Recognizes the words of a pasted command that would be taken for the name of a lock."""

import re

_DASHES = "\N{HYPHEN}-\N{HORIZONTAL BAR}\N{MINUS SIGN}\N{FULLWIDTH HYPHEN-MINUS}"
_UNUSUAL_BLANKS = "\N{NO-BREAK SPACE}\N{EN QUAD}-\N{ZERO WIDTH SPACE}\N{NARROW NO-BREAK SPACE}"

_MISTAKES = {
    rf"\A[{_DASHES}]": (
        "an option begins with a typographic dash, so it would count as a lock's name: type plain "
        "hyphens instead, as in --no-wait"
    ),
    rf"[{_UNUSUAL_BLANKS}][-{_DASHES}]+[A-Za-z]": (
        "an option follows a no-break or other unusual space, so it would count as part of a "
        "lock's name: type a plain space instead"
    ),
    # Any other URL may well be what the lock protects, as in a crawler.
    r"(?i)\A(\w+=)?\W?(redis|valkey|etcd|postgres|unix|embedded|django)[a-z+-]*://": (
        "a lock's name is the URL of a server, and would be stored with any password in it: put "
        "--url before the URL of the lock server, and give the lock a plain name"
    ),
    r"://[^/:]*:[^/]*@": (
        "a lock's name has a password, which would be stored with the lock: choose a plain name"
    ),
}


def mistake_in(name: str) -> str | None:
    """Return why a word can't be meant as a name, if so. The text does not repeat the word."""
    return next((text for pattern, text in _MISTAKES.items() if re.search(pattern, name)), None)
