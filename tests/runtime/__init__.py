"""Tests of the client runtime: threads, signals, forks, outages, lost locks and shutdown."""
