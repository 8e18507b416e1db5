"""MongoFence, for MongoDB through PyMongo, blocking or asynchronous."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from typing import Any

from bson import Int64
from pymongo import ReturnDocument

from fencedlock._errors import ConfigurationError
from fencedlock._token import FencingToken
from fencedlock.fencing._checks import (
    NO_TRANSACTION,
    accepted,
    checked_resource,
    other_lock,
    refuse_shared_by_slots,
    stale_token,
)

__all__ = ["MongoFence"]


class MongoFence:
    """Documents of a collection that refuse tokens lower than the highest that each has seen.

    :meth:`update` fences one document of your own collection. :meth:`check` fences a transaction,
    by a collection that has only fences. The token is kept in the field ``fence``. With an
    ``AsyncCollection`` the results must be awaited. It needs MongoDB 4.4 or newer.

    Raises ConfigurationError if the writes of the collection are not acknowledged.
    """

    def __init__(self, collection: Any) -> None:
        if not hasattr(type(collection), "find_one_and_update"):
            raise TypeError(
                f"MongoFence takes a collection of PyMongo, not {type(collection).__name__}"
            )
        if not collection.write_concern.acknowledged:
            raise ConfigurationError("with w=0 nobody learns of a refusal: use w='majority'")
        self._collection = collection

    def __repr__(self) -> str:
        return f"MongoFence({self._collection.full_name!r})"

    def check(self, session: Any, token: FencingToken, resource: str | None = None) -> Any:
        """Check the token in this session's transaction. Call it **first**, before any read.

        Only statements with ``session=`` are fenced. ``resource`` is the lock's name unless given.

        Raises StaleTokenError if the resource has seen a higher token, and ConfigurationError if no
        transaction is open or the token is of another lock. Beside another open transaction,
        PyMongo raises a WriteConflict, after which ``with_transaction`` begins again.
        """
        name = checked_resource(token, resource)
        if getattr(session, "in_transaction", False) is not True:
            begin = "pass the session of one (session.with_transaction(...))"
            raise ConfigurationError(NO_TRANSACTION.format(begin=begin))
        return self._write(token, name, {}, session)

    def update(
        self, token: FencingToken, document_id: Any, fields: Mapping[str, Any] | None = None
    ) -> Any:
        """Set these fields of one document, or make it, and return the document.

        Without ``fields`` it refuses lower tokens from now on, and reads. Do that first if the new
        values depend on the old ones.

        Raises StaleTokenError, and changes nothing, if the document has seen a higher token. Raises
        ConfigurationError if the token is of another lock, or if a field's name is not a plain one.
        A permit's token raises it too, unless ``document_id`` ends in ``token.lock``.
        After an error of PyMongo's connection, the fields may or may not be set.
        """
        checked_resource(token, None)
        refuse_shared_by_slots(token, "document", document_id)
        for field in fields or ():
            if field in ("_id", "fence") or "." in field or field.startswith("$"):
                raise ConfigurationError(
                    f"can't set {field!r}: pass whole fields, as {{'balance': 70}}, or use check() "
                    "in a transaction"
                )
        return self._write(token, document_id, fields or {}, None)

    def _write(
        self, token: FencingToken, document_id: Any, fields: Mapping[str, Any], session: Any
    ) -> Any:
        # The token is not compared in the filter: of two first writers, the newer one could get the
        # DuplicateKeyError that means "stale".
        number = Int64(int(token))
        lock = {"$literal": token.lock}
        is_new = {"$eq": [{"$type": "$fence"}, "missing"]}
        is_later = {"$and": [{"$lte": ["$fence.token", number]}, {"$eq": ["$fence.lock", lock]}]}
        # Only a change collides with other transactions, and an equal token is none.
        checks = {"$add": [{"$ifNull": ["$fence.checks", 0]}, Int64(1)]}
        values = {field: {"$literal": value} for field, value in fields.items()}
        values["fence"] = {"token": number, "lock": lock, "checks": checks}
        passes = {"$or": [is_new, is_later]}
        changes = {
            field: {"$cond": [passes, value, f"${field}"]} for field, value in values.items()
        }
        found = self._collection.find_one_and_update(
            {"_id": {"$eq": document_id}},
            [{"$set": changes}],
            upsert=True,
            return_document=ReturnDocument.AFTER,
            session=session,
        )

        async def await_result() -> Any:
            return _accepted_document(await found, token)

        return await_result() if inspect.isawaitable(found) else _accepted_document(found, token)


def _accepted_document(document: Any, token: FencingToken) -> Any:
    """Return the document if it has taken the token, or raise the refusal."""
    name = str(document["_id"])
    fence = document["fence"]
    if not isinstance(fence, Mapping) or not isinstance(fence.get("token"), int | float):
        raise ConfigurationError(f"document {name!r} has a field 'fence' of its own: rename it")
    if fence.get("lock") != token.lock:
        raise other_lock(token, name, str(fence.get("lock")))
    if fence["token"] != int(token):
        raise stale_token(token, name, int(fence["token"]))
    accepted(token)
    return document
