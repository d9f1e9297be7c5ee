"""Commands that work on a fixed model or on stored completions, without the training loop."""
