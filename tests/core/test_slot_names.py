"""The slot names in semaphore tokens can't collide with lock names."""

import pytest

from fencedlock import ConfigurationError
from fencedlock._core.validation import checked_name
from fencedlock._token import slot_name, split_slot


@pytest.mark.parametrize("name", ["jobs", "issue#42", "a#slot", "a#slot1/b", "a#slot1\n"])
def test_only_the_names_of_slots_are_reserved(name: str) -> None:
    assert split_slot(checked_name(name)) == (name, None)
    for slot in (0, 10):
        assert split_slot(slot_name(name, slot)) == (name, slot)
        with pytest.raises(ConfigurationError, match="reserved"):
            checked_name(slot_name(name, slot))
