"""Tools outside the training loop: replay, re-voting, distillation, labeling, evaluation and short trial runs."""
