"""Orchestration runs a training job: it starts the actors, drives the stages and records the results."""
