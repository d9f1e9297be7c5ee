"""Tools that work on a run or a model outside training: replay, re-voting, distillation, labeling, evaluation,
trials."""
