"""Programs that examine the library but are not tests."""
