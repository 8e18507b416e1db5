"""Collects all text in which an error could reveal a password."""

import traceback

SECRET = "S3cret"


def everything_told(error: BaseException) -> str:
    """Return the text of an error as it is logged, and of all errors that led to it.

    It includes those that a traceback leaves out.
    """
    told = "".join(traceback.format_exception(error)) + repr(error) + str(vars(error))
    told = told.split("fencedlock.errors.")[-1]  # omits the lines of this test's code
    while error.__cause__ or error.__context__:
        error = error.__cause__ or error.__context__  # type: ignore[assignment]
        told += repr(error) + str(vars(error))
    return told
