"""Computes, stores and shows the results of each step."""
