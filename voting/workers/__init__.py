"""Runs operations that might hang in processes that can be killed."""
