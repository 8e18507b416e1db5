"""The ACL rules that the manual gives for Redis."""

import shlex

from tests.docs.pages import named_block
from tests.support.programs import ROOT

PAGE = ROOT / "docs" / "deployment" / "redis.rst"


def documented() -> list[str]:
    """Return the ACL rules that the documentation gives for the user."""
    command = named_block(PAGE, "redis-acl-command").replace("\\\n", " ")
    return shlex.split(command.partition("ACL SETUSER locker")[2])
