"""Runs the tests in a Windows Python under Wine. ``.ci/wine`` installs the prerequisites."""
