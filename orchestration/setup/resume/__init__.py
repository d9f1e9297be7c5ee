"""Decides whether a stored run can continue, and with which settings."""
