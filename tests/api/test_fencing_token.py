"""FencingToken is an immutable value that is ordered among the tokens of the same lock."""

import pickle

import pytest

from fencedlock import FencingToken


class TestFencingToken:
    def test_a_token_is_an_immutable_value_and_not_an_int(self) -> None:
        token = FencingToken("a", 5)
        assert (int(token), str(token), f"{token}", bool(FencingToken("a", 0))) == (
            5,
            "5@a",
            "5@a",
            True,
        )
        assert not isinstance(token, int)
        assert {token: 1}[FencingToken("a", 5)] == 1
        assert pickle.loads(pickle.dumps(token)) == token
        with pytest.raises(AttributeError):
            token.value = 6  # type: ignore[misc]

    def test_tokens_of_the_same_lock_are_ordered(self) -> None:
        one, two = FencingToken("a", 1), FencingToken("a", 2)
        assert one < two
        assert two > one
        assert one <= one  # noqa: PLR0124
        assert two >= one
        assert max(one, two) is two

    @pytest.mark.parametrize(
        "other", [FencingToken("b", 1), 1, "1", None], ids=["another lock", "int", "str", "None"]
    )
    def test_ordering_across_locks_or_types_raises_type_error(self, other: object) -> None:
        token = FencingToken("a", 1)
        assert token != other
        for compare in ("__lt__", "__le__", "__gt__", "__ge__"):
            with pytest.raises(TypeError):
                getattr(token, compare)(other)
