"""Exports the policy's weights, and sends them to the samplers."""
