"""Turns the arguments of `quorum.train` and `quorum train`, such as data sets and functions, into settings."""
