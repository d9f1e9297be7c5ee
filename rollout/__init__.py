"""Rollout: the samplers (rollout workers), their inference engines and their side of weight transfers.

This package also contains the pool that distributes prompts to the samplers.
"""
