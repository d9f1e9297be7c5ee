"""Everything before a run's first step: the checks, the inputs, the printed plan and the resume."""
