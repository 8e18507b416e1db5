"""Runs the tests on Linux without the calls, files and commands that macOS lacks.

This finds code that depends on Linux. It does not find differences in the behavior of the kernel.
"""
