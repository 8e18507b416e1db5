"""Programs that examine the library but are not tests. CONTRIBUTING.md lists them."""
