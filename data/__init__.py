"""Loads prompts from files and the Hugging Face Hub, and renders them for the policy."""

import quorum  # noqa: F401  # Needed if a program imports this folder as a top-level package.
