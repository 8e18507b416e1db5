"""Deterministic simulation: runs the library on simulated servers, networks and clocks."""
