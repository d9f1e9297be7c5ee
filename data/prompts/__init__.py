"""Turns rows into the rendered, tokenized and ordered prompts of a run."""
