"""Correct programs that use fencedlock with other packages. None of them may be refused.

The programs follow the manual, and rely on nothing else. If one fails, fix the library. They need
the packages of ``tox run -e ordinary``, so pytest collects this folder only if you name it.
"""
